# Images of a node, for the rig of compose.yaml and for users. `release`, the last stage,
# builds the program; `prebuilt` takes bin/nodectl, where a build has no way to Go's modules.
ARG BASE_IMAGE=debian:bookworm-slim

FROM ${BASE_IMAGE} AS runtime
RUN apt-get update && apt-get install -y --no-install-recommends \
      curl iptables libcap2-bin libpcsclite1 opensc opensc-pkcs11 openssl pcscd procps softhsm2 vsmartcard-vpcd \
 && rm -rf /var/lib/apt/lists/* \
 && useradd --uid 7400 --no-create-home --home-dir /data keycustodian \
 && install -d -o keycustodian -g keycustodian -m 700 /data /beside /operator /run/pcscd
COPY docker/node.sh docker/card.sh docker/setup.sh /usr/local/bin/
RUN chmod 755 /usr/local/bin/*.sh
USER keycustodian
VOLUME /data /beside
EXPOSE 7400 7500
# Alive, sealed or not: what a node lacks is said by `nodectl cluster status`.
HEALTHCHECK --interval=2s --timeout=5s --start-period=60s --retries=30 \
  CMD ["nodectl", "--addr", "unix:/beside/socket", "cluster", "status"]
ENTRYPOINT ["node.sh"]

FROM runtime AS prebuilt
USER root
COPY bin/nodectl /usr/local/bin/nodectl
# Secrets are locked in memory: compose.yaml gives the right that this asks for.
RUN setcap cap_ipc_lock=+ep /usr/local/bin/nodectl
USER keycustodian

FROM golang:1.27-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends libpcsclite-dev pkg-config && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY go.mod ./
COPY dev/newest ./dev/newest
RUN go mod download -modfile=dev/newest/newest.mod
COPY . .
RUN GOEXPERIMENT=runtimesecret go build -modfile=dev/newest/newest.mod -trimpath -tags pkcs11 -o /nodectl ./cmd/nodectl

FROM runtime AS release
USER root
COPY --from=build /nodectl /usr/local/bin/nodectl
RUN setcap cap_ipc_lock=+ep /usr/local/bin/nodectl
USER keycustodian
