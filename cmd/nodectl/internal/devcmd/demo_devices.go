package devcmd

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
)

// demoDevices creates and destroys the devices of the demo's nodes. Each value of --device has an implementation.
type demoDevices interface {
	// keyTypes returns the key types to demonstrate. The demo creates one key of each.
	keyTypes() []hsm.KeyType
	// insert creates a blank device for a node.
	insert(ctx context.Context, n *devNode) (deviceURIs, error)
	// destroy simulates the loss of a node's device.
	destroy(n *devNode) error
	close() error
}

// deviceURIs holds the URIs of a node's device and of the scratch device in which the node tests shares.
// The scratch URI is empty if that device is in memory.
type deviceURIs struct{ device, scratch string }

func newDemoDevices(ctx context.Context, kind, dir string) (demoDevices, error) {
	switch kind {
	case "soft":
		return softDevices{}, nil
	case "smartcard-hsm":
		return newDemoCards(ctx, dir)
	case "pkcs11":
		return newDemoTokens(dir)
	}
	return nil, usage.Errorf("--device must be soft, smartcard-hsm or pkcs11, not %.40q", kind)
}

// hardwareTypes omits Ed25519, which neither cards nor SoftHSM2 can restore.
var hardwareTypes = []hsm.KeyType{
	hsm.RSA2048, hsm.RSA3072, hsm.ECDSAP256, hsm.ECDSAP384, hsm.ECDSAP521, hsm.AES128, hsm.AES256,
}

// softDevices provides software devices, each of which is a file in the directory of its node.
type softDevices struct{}

func (softDevices) keyTypes() []hsm.KeyType {
	return []hsm.KeyType{
		hsm.RSA2048, hsm.RSA3072, hsm.ECDSAP256, hsm.ECDSAP384, hsm.ECDSAP521, hsm.Ed25519, hsm.AES128, hsm.AES256,
	}
}

func (softDevices) insert(_ context.Context, n *devNode) (deviceURIs, error) { return n.softDevice() }

func (softDevices) destroy(*devNode) error { return nil } // the file is deleted with the node's directory

func (softDevices) close() error { return nil }

// demoTokens provides SoftHSM2 tokens in the demo's directory.
type demoTokens struct{ *SoftHSM }

func newDemoTokens(dir string) (demoDevices, error) {
	s, err := OpenSoftHSM(dir)
	if err != nil {
		return nil, err
	}
	return demoTokens{s}, s.setEnv()
}

func (demoTokens) keyTypes() []hsm.KeyType { return hardwareTypes }

func (t demoTokens) insert(ctx context.Context, n *devNode) (deviceURIs, error) {
	return t.createNodeTokens(ctx, n.name)
}

func (t demoTokens) destroy(n *devNode) error {
	deviceErr := t.remove(n.settings["device"])
	scratchErr := t.remove(n.settings["scratch"])
	return errors.Join(deviceErr, scratchErr)
}

func (demoTokens) close() error { return nil }
