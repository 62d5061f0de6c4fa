package applyfile

import (
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// fileFingerprint returns a client's fingerprint in a file. For a login that is the hash of its present terms, while
// the cluster keeps that of its first ones.
func fileFingerprint(c api.Client) string {
	if c.Login == nil {
		return c.Fingerprint
	}
	return (*fsm.LoginBinding)(c.Login).Fingerprint().String()
}

// withExistingLoginFingerprints returns the file with the cluster's fingerprint for each login that stays, or is changed in place.
// A login whose terms pass to or from another client is removed and added instead.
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
