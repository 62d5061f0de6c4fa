//go:build rig

package main

import (
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// cardBurntInConsole is cardBurnt for an operator who has only a browser.
func (r *rig) cardBurntInConsole(n *process) func() {
	key := "rig/-console" + strings.TrimPrefix(r.l.folder, "rig") // first in the list of keys
	public := r.processes.made(key)
	b := startBrowser(r.t)
	b.open(r.startConsole().address)
	b.sees(cardOf(n), "ready")
	r.yard.at(n, "card.sh", "burn")
	return func() {
		r.yard.stop(n)
		r.yard.start(n)
		r.awaitDevice(n, "the blank card is there", func(d api.DeviceDetails) bool { return d.State != "gone" })
		refillByClicks(b, n, "foreign DKEK", key)
		r.processes.signs(n, key, public)
		b.inspect("rig")
		b.open("about:blank") // the page stops asking
		r.destroyAll(key)
	}
}
