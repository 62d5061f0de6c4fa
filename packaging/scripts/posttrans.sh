# After the old package is gone. Nothing is started or enabled that was not.
has_systemd || exit 0
systemctl daemon-reload
restart_units
bring_back_units
await_majority
