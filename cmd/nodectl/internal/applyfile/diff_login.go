package applyfile

import (
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A login is a client that authenticates with a JWT. Its binding specifies which JWTs are accepted.

// fileFingerprint returns the fingerprint that a client has in a file. For a login, this is the hash of its current
// binding, whereas the cluster continues to identify the login by the hash of its original binding.
func fileFingerprint(c api.Client) string {
	if c.Login == nil {
		return c.Fingerprint
	}
	return (*fsm.LoginBinding)(c.Login).Fingerprint().String()
}

// withExistingLoginFingerprints returns a copy of d.file that has the cluster's fingerprint for each login that is
// unchanged or can be updated in place. A login whose binding is transferred to or from another client keeps the
// file's fingerprint, so that it is removed and added instead.
func (d *diff) withExistingLoginFingerprints() *File {
	f := *d.file
	f.Clients = slices.Clone(f.Clients)
	wanted := indexBy(f.Clients, func(c Client) string { return c.Fingerprint })
	for i, want := range f.Clients {
		old := d.clients[want.Name]
		isOther := func(name string) bool { return name != "" && name != want.Name }
		transferred := isOther(d.oldClients[want.Fingerprint].Name) ||
			isOther(wanted[old.Fingerprint].Name) || isOther(wanted[fileFingerprint(old)].Name)
		if d.status.CommandVersion >= fsm.LoginOptionsSince && !transferred &&
			(*fsm.LoginBinding)(old.Login).ChangeTo((*fsm.LoginBinding)(want.Login)) != nil {
			f.Clients[i].Fingerprint = old.Fingerprint
		}
	}
	return &f
}
