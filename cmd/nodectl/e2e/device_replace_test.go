package e2e

import (
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// Three nodes make a key. One loses its device, and a blank one is filled from the shares. It then
// signs under the former public key, while no other device can.
func TestReplacedDeviceSignsWithTheSameKey(t *testing.T) {
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	public := p.CreateKey("kept")
	for _, n := range p.Nodes {
		p.AwaitSignature(n, "kept", public)
	}
	replaced := p.Nodes[2]
	p.ReplaceDevice(replaced)
	keys := p.AwaitAgreement()
	for _, n := range p.Nodes[:2] {
		n.Pause()
	}
	p.AwaitSignature(replaced, "kept", public)
	for _, n := range p.Nodes[:2] {
		n.Resume()
	}
	p.AwaitReady()
	p.CheckDevices(keys)
	p.CheckSecrets()
}
