# docker build -f deploy/docker/Dockerfile --build-arg VERSION=v$(.ci/version) -t concordat .
# Run this from the repository root.
FROM golang:1.27.5-bookworm AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY cmd ./cmd
COPY fsm ./fsm
COPY cluster ./cluster
COPY rpc ./rpc
COPY internal ./internal
COPY participant ./participant
COPY node ./node
# What `concordat version` reports, and `concordat doctor` compares to find an unfinished upgrade.
ARG VERSION=devel
RUN CGO_ENABLED=0 go build -trimpath -ldflags="-s -w -X github.com/concordat-tx/concordat/node.release=$VERSION" -o /out/concordat ./cmd/concordat && mkdir -p /out/data
COPY LICENSE ./
COPY .ci/licenses ./.ci/
RUN mkdir /out/doc && cp LICENSE /out/doc && bash .ci/licenses >/out/doc/THIRD_PARTY_LICENSES
# For databases whose certificates come from a public CA.
RUN cp /etc/ssl/certs/ca-certificates.crt /out/ca-certificates.crt

# .ci/release builds this stage alone, and fills /out from the archives of the release.
FROM scratch
COPY --from=build /out/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /out/doc /usr/share/doc/concordat
COPY --from=build /out/concordat /usr/bin/concordat
# A new volume inherits the owner of this directory.
COPY --from=build --chown=65532:65532 /out/data /data
USER 65532:65532
VOLUME /data
# gRPC, Raft and HTTP of a node; gRPC and HTTP of a participant.
EXPOSE 7001 7101 7201 7301 7401
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/concordat"]
CMD ["--help"]
