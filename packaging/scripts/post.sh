# After an installation or an upgrade. The removal of a package of 0.2.0, which may follow, stops and disables the services.
add_users
name_own_files
has_systemd || exit 0
note installing yes
for unit in $units; do
	! runs "$unit" || note ran "$unit"
	! is_enabled "$unit" || note enabled "$unit"
done
