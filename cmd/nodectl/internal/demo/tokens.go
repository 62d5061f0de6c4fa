package demo

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
)

// demoTokens provides SoftHSM2 tokens in the demo's directory.
type demoTokens struct {
	*SoftHSM
	of map[string]demoURIs // keyed by node name
}

func newDemoTokens(dir string) (demoDevices, error) {
	s, err := OpenSoftHSM(dir)
	if err != nil {
		return nil, err
	}
	return demoTokens{s, map[string]demoURIs{}}, s.use()
}

func (demoTokens) keyTypes() []hsm.KeyType { return hardwareTypes }

func (t demoTokens) insert(ctx context.Context, n *demoNode) (uris demoURIs, err error) {
	uris, err = t.makeFor(ctx, n.name)
	t.of[n.name] = uris
	return uris, err
}

func (t demoTokens) burn(n *demoNode) error {
	return errors.Join(t.remove(t.of[n.name].device), t.remove(t.of[n.name].scratch))
}

func (demoTokens) close() error { return nil }
