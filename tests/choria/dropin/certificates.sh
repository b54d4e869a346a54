# shellcheck shell=sh
# Functions for the cases of tls.rs. They write NAME.pem for the key NAME.key.

# issue NAME COMMON-NAME ISSUER [EXTENSION…]; the ISSUER `self` signs with its own key. Without extensions, the certificate has
# version 1 up to OpenSSL 3.1. DATES and DIGEST replace the defaults.
issue() {
    name=$1 subject=$2 signer="-cert $3.pem -keyfile $3.key"
    [ "$3" != self ] || signer="-selfsign -keyfile $name.key"
    shift 3
    : >index
    printf '[ca]\ndefault_ca=d\n[d]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\npolicy=p\n[p]\nCN=supplied\n' >ca.conf
    printf '%s\n' "$@" >extensions
    [ $# -eq 0 ] || signer="$signer -extfile extensions"
    openssl req -new -key "$name.key" -subj "/CN=$subject" -out request
    # shellcheck disable=SC2086
    openssl ca -batch -notext -config ca.conf -md "${DIGEST:-sha256}" ${DATES:--days 2} $signer -in request -out "$name.pem"
}

# shellcheck disable=SC2034
CA=basicConstraints=critical,CA:TRUE NAME=subjectAltName=DNS:broker.example.net PLAIN=basicConstraints=CA:FALSE \
    PAST='-startdate 200101000000Z -enddate 210101000000Z' FUTURE='-startdate 450101000000Z -enddate 460101000000Z'

# broker [EXTENSION…]: from the CA.
broker() { issue broker broker.example.net ca "$@"; }

# through EXTENSION…: the broker's certificate is from an intermediate CA with these extensions.
through() {
    issue other middle ca "$@"
    DATES='' issue broker broker.example.net other "$NAME"
    cat other.pem >>broker.pem
}

# key NAME ALGORITHM [OPTION]
key() { openssl genpkey -algorithm "$2" ${3:+-pkeyopt "$3"} -out "$1.key"; }

# around FILE BEFORE AFTER: adds text; both are formats of printf.
around() {
    # shellcheck disable=SC2059
    { printf "$2" && cat "$1" && printf "$3"; } >changed && mv changed "$1"
}
