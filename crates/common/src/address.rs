//! Removes the credentials from an address such as `nats://user:password@host`, so that errors and logs can name
//! the address without leaking a secret.

/// An address without what may be a user, a password or a token. These may contain any character.
pub fn without_credentials(address: &str) -> String {
    let Some((credentials, rest)) = address.rsplit_once('@') else { return address.to_owned() };

    let scheme = credentials.split_once("://").map(|(scheme, _)| scheme);
    match scheme.filter(|scheme| scheme.chars().all(|letter| letter.is_ascii_alphabetic())) {
        Some(scheme) => format!("{scheme}://{rest}"),
        None => rest.to_owned(),
    }
}
