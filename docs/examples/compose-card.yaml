# Gives node a of compose.yaml a card. Copy this file beside compose.yaml, as compose.override.yaml.
# It requires the image with the hardware drivers. See docs/getting-started/containers.md#use-cards.

services:
  a:
    command: [run, --config, /var/lib/keycustodian/config.yaml] # nodectl device enroll writes this file
    volumes:
      # Mount the directory. A mount of the socket itself would go stale when pcscd creates a new socket.
      - /run/pcscd:/run/pcscd:ro
