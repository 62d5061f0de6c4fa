# After an installation or an upgrade.
add_users
name_own_files
has_systemd || exit 0
note installing yes
