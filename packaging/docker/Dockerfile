# The provisioner in a container, without root. Build the packages first, since the image has the same files:
#
#   make package
#   docker build -f packaging/docker/Dockerfile -t quartermaster:0.7.0 target/packages
#   docker run --restart unless-stopped --init=false --stop-timeout 240 --read-only --tmpfs /tmp \
#     -v ./site:/etc/quartermaster:ro -v quartermaster-state:/var/lib/quartermaster -p 127.0.0.1:8322:8322 quartermaster:0.7.0
#
# /etc/quartermaster holds provisioner.yaml, choria.cfg, their credentials and the helper, readable by user 8322. In
# provisioner.yaml, set `listen: 0.0.0.0:8322`, `logfile: stdout`, `state_dir: /var/lib/quartermaster`. If the helper needs more than a
# shell, add it in your own image, FROM this one.

# Release builds pin the base image by digest.
ARG BASE=debian:bookworm-slim
FROM ${BASE}
ARG TARGETARCH
ADD quartermaster-*-${TARGETARCH}.tar.gz /
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates \
 && rm -rf /var/lib/apt/lists/* \
 && ln -s ../bin/quartermaster /usr/sbin/choria-provisioner \
 && useradd --uid 8322 --user-group --no-create-home --home-dir /var/lib/quartermaster --shell /usr/sbin/nologin quartermaster \
 && install -d -o quartermaster -g quartermaster -m 0700 /var/lib/quartermaster
USER 8322:8322
WORKDIR /var/lib/quartermaster
VOLUME /var/lib/quartermaster
EXPOSE 8322
# Shuts down gracefully, so that no server is left configured but not restarted.
STOPSIGNAL SIGTERM
# Checks that the process makes progress. /readyz also checks the connection to the broker.
# Neither answers until the whole journal is loaded. The start period ends with the first success.
HEALTHCHECK --interval=30s --timeout=5s --start-period=30m CMD ["/usr/lib/quartermaster/healthcheck"]
ENTRYPOINT ["/usr/bin/quartermaster"]
CMD ["run", "--config", "/etc/quartermaster/provisioner.yaml", "--choria-config", "/etc/quartermaster/choria.cfg"]
