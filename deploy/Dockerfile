# A small image with the binaries. They run as a user that owns only the data folder. Start `schedworker` as root, with a data folder of its
# own, so that it runs commands under other users: see compose.yaml.
#
#   docker build -f deploy/Dockerfile .                                              compiles inside the image
#   docker build -f deploy/Dockerfile --build-arg BINARIES=prebuilt FOLDER           takes the programs and ca-certificates.crt from there
#
# Requires BuildKit, which skips unused stages. `make image` chooses a client that has it.
ARG BINARIES=build
ARG BASE=debian:bookworm-slim

FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target --mount=type=cache,target=/src/.tools \
    scripts/setup.sh build \
    && scripts/build.sh --release \
    && mkdir /out \
    && cp /etc/ssl/certs/ca-certificates.crt /out/ \
    && strip -o /out/schednode target/release/schednode \
    && strip -o /out/schedworker target/release/schedworker \
    && strip -o /out/sched-supervise-8 target/release/sched-supervise-8 \
    && strip -o /out/schedcli target/release/schedcli

FROM scratch AS prebuilt
COPY schednode schedworker sched-supervise-8 schedcli ca-certificates.crt /out/

FROM ${BINARIES} AS binaries

FROM ${BASE}
# Create the folder before the volume, so that a new volume belongs to `sched`. Commands of the namespace `default` run as `sched-default`.
RUN groupadd --gid 7400 sched \
    && useradd --uid 7400 --gid sched --home-dir /var/lib/sched --no-create-home --shell /usr/sbin/nologin sched 2>/dev/null \
    && useradd --uid 7401 --user-group --home-dir /nonexistent --no-create-home --shell /usr/sbin/nologin sched-default \
    && install -d -o sched -g sched -m 0750 /var/lib/sched
COPY --from=binaries /out/sched* /usr/local/bin/
# Tasks, pings and traces need them for HTTPS.
COPY --from=binaries /out/ca-certificates.crt /etc/ssl/certs/
# A numeric user id lets Kubernetes verify that it is not root.
USER 7400:7400
WORKDIR /var/lib/sched
VOLUME /var/lib/sched
ENV SCHED_DATA_DIR=/var/lib/sched
EXPOSE 7400 7500
# Runs end with their container. Give it SCHED_DRAIN_TIMEOUT plus 20 s to stop: `docker run --stop-timeout 30` with the default of 10 s.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/schednode"]
CMD ["run"]
