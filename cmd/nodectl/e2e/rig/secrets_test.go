//go:build rig

package rig

import (
	"bytes"
	"strings"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
)

// holdsNoSecret searches the nodes' disks and logs for every secret of the rig. It checks that
// it can find each secret in its own file.
func (r *rig) holdsNoSecret() {
	r.T.Helper()
	s := proctest.NewSecretSearch(r.T)
	s.AddSigner("alice.pem", r.Key)
	for _, n := range r.Nodes {
		home := r.machines.sh(n, "cd /beside && tar -c seal $(ls -d pins 2>/dev/null)", nil)
		files := strings.Fields(string(r.machines.sh(n, "cd /beside && find seal pins -type f 2>/dev/null || :", nil)))
		for _, file := range files {
			value := r.machines.sh(n, "cat /beside/"+file, nil)
			s.Plant(file+" of "+n.Name, "", value)
			if !bytes.Contains(home, value) {
				r.T.Errorf("%s of %s would not be found anywhere", file, n.Name)
			}
		}
	}
	r.dkek().With(func(value []byte) { s.Plant("DKEK", "", value) })
	for _, n := range r.Nodes {
		for where, content := range map[string][]byte{"disk": r.machines.sh(n, "tar -c -C /data . || [ $? = 1 ]", nil), "log": r.machines.said(n)} {
			for _, found := range s.Planted.Search(content) {
				r.T.Errorf("the %s of %s has a secret: %s", where, n.Name, found)
			}
		}
	}
	r.sought = len(s.Planted)
}

// dkek returns the DKEK, so that it can be searched for. Two people get it in an escrow, and it
// is put together here.
func (r *rig) dkek() *dkek.Secret {
	r.T.Helper()
	open := []string{"dkek", "escrow", "--threshold", "2", "--reason", "to look for it"}
	names, writers := []string{"one", "two"}, r.Nodes[:2]
	var identities []*age.X25519Identity
	for i, name := range names {
		identity, err := testage.GenerateIdentity()
		if err != nil {
			r.T.Fatal(err)
		}
		identities = append(identities, identity)
		open = append(open, "--person", name+"="+identity.Recipient().String()+"@"+writers[i].Name)
	}
	r.Nodectl(nil, open...)
	var partials []*dkek.Secret
	for i, n := range writers {
		r.machines.at(n, "sh", "-c", "rm -rf /beside/escrow && mkdir /beside/escrow && nodectl --addr unix:/beside/socket dkek escrow /beside/escrow")
		file, err := escrow.Parse(r.machines.sh(n, "cat /beside/escrow/"+names[i]+"-*.escrow && rm -r /beside/escrow", nil))
		if err != nil {
			r.T.Fatal(err)
		}
		share, err := file.Open(identities[i])
		if err != nil {
			r.T.Fatal(err)
		}
		partial, err := file.ComputePartial(share, names)
		if err != nil {
			r.T.Fatal(err)
		}
		partials = append(partials, partial)
	}
	whole, err := dkek.CombineXORShares(partials)
	if err != nil {
		r.T.Fatal(err)
	}
	status, _, err := r.Client().Status(r.T.Context())
	if kcv := dkek.KCVOf(whole).String(); err != nil || kcv != status.DKEK.KCV {
		r.T.Fatalf("the escrow has the check value %s, and the cluster's is another one: %v", kcv, err)
	}
	return whole
}
