package applycmd

import (
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A login is a client that authenticates with a JWT. Its binding specifies which JWTs are accepted, and its fingerprint
// is a hash of that binding. Editing a binding in a file therefore changes the fingerprint, which would normally make
// apply remove the client and add it again. However, the cluster can update the issuer's keys, their URL and the
// session length in place.

// fileFingerprint returns the fingerprint that a client has in a file. For a login, this is the hash of its current
// binding, whereas the cluster continues to identify the login by the hash of its original binding.
func fileFingerprint(c api.Client) string {
	if c.Login == nil {
		return c.Fingerprint
	}
	return (*fsm.LoginBinding)(c.Login).Fingerprint().String()
}

// withSessionLengthOf returns c with the session length of old, if both are logins and the file omits that field.
func (c Client) withSessionLengthOf(old *api.LoginBinding) Client {
	omitsLength := c.Login != nil && c.Login.SessionSeconds == 0 && !c.DefaultSession
	if omitsLength && old != nil {
		c.Login = new(*c.Login)
		c.Login.SessionSeconds = old.SessionSeconds
		c.Fingerprint = (*fsm.LoginBinding)(c.Login).Fingerprint().String()
	}
	return c
}

// withExistingLoginFingerprints returns a copy of d.file that has the cluster's fingerprint for each login that is
// unchanged or can be updated in place. A login whose binding is transferred to or from another client keeps the
// file's fingerprint, so that it is removed and added instead. The copy also has the current session length of each
// login for which the file specifies none.
func (d *diff) withExistingLoginFingerprints() *File {
	file := *d.file
	file.Clients = slices.Clone(file.Clients)
	for i, want := range file.Clients {
		file.Clients[i] = want.withSessionLengthOf(d.clients[want.Name].Login)
	}
	entries := indexBy(file.Clients, func(c Client) string { return c.Fingerprint })
	for i, want := range file.Clients {
		old := d.clients[want.Name]
		isOtherClient := func(name string) bool { return name != "" && name != want.Name }
		fromOther := isOtherClient(d.oldClients[want.Fingerprint].Name)
		toOther := isOtherClient(entries[old.Fingerprint].Name) || isOtherClient(entries[fileFingerprint(old)].Name)
		if fromOther || toOther {
			continue
		}
		// ChangeTo only computes the update. It returns nil if none is possible, or if either client is not a login.
		if update := (*fsm.LoginBinding)(old.Login).ChangeTo((*fsm.LoginBinding)(want.Login)); update != nil {
			file.Clients[i].Fingerprint = old.Fingerprint
		}
	}
	return &file
}
