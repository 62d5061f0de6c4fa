# Before a removal the services stop and are disabled, unless the other package takes the place of this one.
[ "$1" = 0 ] && [ -z "$(noted installing)" ] && has_systemd || exit 0
stop_units
systemctl --no-reload disable $units || true
rm -rf $notes # as a purge of a deb does
