package devcmd

import (
	"context"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
)

// demoDevices creates and destroys the devices of the demo's nodes. Each value of --device has an implementation.
type demoDevices interface {
	// keyTypes returns the key types to demonstrate. The demo creates one key of each.
	keyTypes() []hsm.KeyType
	// insert creates a blank device for a node.
	insert(ctx context.Context, n *demoNode) (deviceURIs, error)
	// destroy simulates the loss of a node's device.
	destroy(n *demoNode) error
	close() error
}

// deviceURIs holds the URIs of a node's device and of the scratch device in which the node tests shares.
// The scratch URI is empty if that device is in memory.
type deviceURIs struct{ device, scratch string }

func newDemoDevices(ctx context.Context, kind, dir string) (demoDevices, error) {
	switch kind {
	case "soft":
		return softDevices{dir}, nil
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

// softDevices provides software devices: files in dir, each encrypted under the seal secret of its node.
type softDevices struct{ dir string }

func (softDevices) keyTypes() []hsm.KeyType {
	return []hsm.KeyType{
		hsm.RSA2048, hsm.RSA3072, hsm.ECDSAP256, hsm.ECDSAP384, hsm.ECDSAP521, hsm.Ed25519, hsm.AES128, hsm.AES256,
	}
}

func (s softDevices) path(n *demoNode) string { return filepath.Join(s.dir, n.name+"-device") }

func (s softDevices) insert(_ context.Context, n *demoNode) (deviceURIs, error) {
	return deviceURIs{device: "soft:" + s.path(n) + "?seal-source=file:" + n.sealPath}, nil
}

func (s softDevices) destroy(n *demoNode) error { return os.RemoveAll(s.path(n)) }

func (softDevices) close() error { return nil }
