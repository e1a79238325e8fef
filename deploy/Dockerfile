# Holdfast's binaries with the libraries they load, and busybox for backends that are shell commands. Nothing is
# pulled: deploy/image.sh lays out ./rootfs from this machine and builds this.
FROM scratch
COPY rootfs/ /
# Holdfast writes nowhere else, so the root can be read-only. A new volume gets this owner.
COPY --chown=65532:65532 var-lib/ /var/lib/
WORKDIR /var/lib/holdfast
ENV PATH=/usr/local/bin:/bin
# A number, so that Kubernetes can tell that it is not root. Only a drone needs root.
USER 65532:65532
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["holdfast-health"]
CMD ["holdfast", "--help"]
