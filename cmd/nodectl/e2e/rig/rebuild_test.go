//go:build rig

package rig

import (
	"os"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// allLost is the name by which rigOnly selects rebuilt.
const allLost = "all machines lost and rebuilt"

// rebuilt destroys all machines with their disks and devices, and rebuilds the cluster from the operator's folder.
// It runs before the load, because keys that are made after the backup are lost.
func (r *rig) rebuilt() {
	r.T.Helper()
	if os.Getenv(rigTime) != "" || !r.selects(allLost) {
		return
	} else if r.version() > fsm.CommandVersion {
		r.T.Logf("not tried: %s, since an earlier run has upgraded the cluster beyond the program of new machines", allLost)
		return
	}
	signing, encrypting, message := "app/"+r.l.Folder, r.l.Folder+"-rebuilt", r.Path("alice.person")
	public := r.CreateKey(signing)
	r.Nodectl(nil, "key", "create", encrypting, "--type", "aes-256")
	r.Nodectl(nil, "key", "encrypt", encrypting, "--in", message, "--out", r.Path("ciphertext"))
	r.Nodectl(nil, "cluster", "backup", "--out", r.Path("rebuild.backup"))
	former, began := r.ClientConfig().Cluster, time.Now()

	r.machines.rebuild(r.Nodes, r.Dir, r.device)
	r.machines.operator(r.Dir)
	if r.ClientConfig().Cluster == former {
		r.T.Fatal("the cluster is still the same")
	}
	r.meet()
	r.awaitWell()
	r.T.Logf("%s: %.1f s until all is well", allLost, time.Since(began).Seconds())
	r.AwaitAgreement()
	for _, n := range r.Nodes {
		r.AwaitSignature(n, signing, public)
		r.Nodectl(n, "key", "decrypt", encrypting, "--in", r.Path("ciphertext"))
		r.Nodectl(n, "--key", r.Path("app.pem"), "key", "sign", signing, "--in", message)
	}
	r.destroyAll(signing)
}
