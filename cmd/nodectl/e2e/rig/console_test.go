//go:build rig

package rig

import (
	"os/exec"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// cardBurntInConsole is cardBurnt for an operator who has only a browser.
func (r *rig) cardBurntInConsole(n *proctest.Node) func() {
	key := "rig/-console" + strings.TrimPrefix(r.l.Folder, "rig") // first in the list of keys
	public := r.Cluster.CreateKey(key)
	b := proctest.StartBrowser(r.T)
	r.Nodectl(nil, "cluster", "accept", "--yes")
	awaitAddresses()
	b.Open(r.StartConsole().Address)
	b.AwaitText(proctest.NodeCard(n), "ready")
	r.machines.at(n, "card.sh", "burn")
	return func() {
		r.machines.stop(n)
		r.machines.start(n)
		r.awaitDevice(n, "the blank card is there", func(d api.DeviceDetails) bool { return d.State != "gone" })
		r.awaitMembers(n)
		awaitAddresses()
		proctest.RefillInConsole(b, n, "foreign DKEK", key)
		r.Cluster.AwaitSignature(n, key, public)
		b.CheckScreen("rig")
		b.Open("about:blank") // the page stops asking
		r.destroyAll(key)
	}
}

// awaitAddresses waits until the interface of a container that has just started has its IPv6 address, because Chromium
// aborts its requests at that moment. The wait is limited: an interface without a carrier never gets its address.
func awaitAddresses() {
	for range 50 {
		if pending, _ := exec.Command("ip", "-6", "address", "show", "tentative").Output(); len(pending) == 0 {
			return
		}
		time.Sleep(100 * time.Millisecond)
	}
}
