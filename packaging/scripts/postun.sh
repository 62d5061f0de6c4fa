[ "$1" = 0 ] && [ -z "$(noted installing)" ] || exit 0
! has_systemd || systemctl daemon-reload
name_what_stays
