package devcmd

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
)

// demoTokens provides SoftHSM2 tokens in the demo's directory.
type demoTokens struct {
	*SoftHSM
	uris map[string]deviceURIs // keyed by node name
}

func newDemoTokens(dir string) (demoDevices, error) {
	s, err := OpenSoftHSM(dir)
	if err != nil {
		return nil, err
	}
	return demoTokens{s, map[string]deviceURIs{}}, s.setEnv()
}

func (demoTokens) keyTypes() []hsm.KeyType { return hardwareTypes }

func (t demoTokens) insert(ctx context.Context, n *demoNode) (uris deviceURIs, err error) {
	uris, err = t.createNodeTokens(ctx, n.name)
	t.uris[n.name] = uris
	return uris, err
}

func (t demoTokens) destroy(n *demoNode) error {
	return errors.Join(t.remove(t.uris[n.name].device), t.remove(t.uris[n.name].scratch))
}

func (demoTokens) close() error { return nil }
