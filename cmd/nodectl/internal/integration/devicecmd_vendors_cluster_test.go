//go:build pkcs11 && linux

package integration_test

import (
	"context"
	"crypto"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// switchDevice starts a node again with another device.
func switchDevice(n *proctest.Node, uri string) {
	n.T.Helper()
	n.Stop()
	content, err := os.ReadFile(n.Config())
	if err == nil {
		err = os.WriteFile(n.Config(), deviceSetting.ReplaceAll(content, fmt.Appendf(nil, "device: %q", uri)), 0o600)
	}
	if err != nil {
		n.T.Fatal(err)
	}
	n.Start()
	n.AwaitUnsealed()
}

var deviceSetting = regexp.MustCompile(`(?m)^device: .*$`)

// startPlugged is StartCluster for nodes with these devices.
func startPlugged(t *testing.T, devices ...string) *proctest.Cluster {
	t.Helper()
	p := proctest.StartNodes(t, len(devices))
	for i, n := range p.Nodes {
		switchDevice(n, devices[i])
	}
	p.Init(p.Nodes[0])
	for _, n := range p.Nodes[1:] {
		p.Join(n)
	}
	p.AwaitVoters()
	p.CreateDKEK()
	p.AwaitReady()
	return p
}

// awaitKeysInDevice waits until a node's device has this many keys, and is full or not.
func awaitKeysInDevice(p *proctest.Cluster, n *proctest.Node, keys int, full bool) {
	p.T.Helper()
	p.Eventually(fmt.Sprintf("the device of %s has %d keys, full %v", n.Name, keys, full), func(ctx context.Context) error {
		var d api.DeviceDetails
		_, err := p.Client(n).Do(ctx, api.DeviceInfo, api.DeviceQuery{Node: n.Name}, &d)
		if err == nil && (d.State != string(hsm.Ready) || d.Restored == nil || d.Restored.Done != keys || d.Restored.Full != full) {
			err = fmt.Errorf("%+v, %+v", d, d.Restored)
		}
		return err
	})
}

// Three nodes have tokens of one vendor, as the vendor's tool leaves them. The tokens get the DKEK,
// one is replaced, all nodes are started again, and one token is full. Every key works at every node.
func TestClusterOfVendorsTokens(t *testing.T) {
	if !proctest.InOwnProcess(t) {
		return
	}
	for name, v := range map[string]struct{ module, pin, soPIN, uri string }{
		"Luna":     {module: "luna", pin: "officer 1", soPIN: "partition owner"},
		"CloudHSM": {module: "cloudhsm", pin: "custodian:password", soPIN: "not for modules", uri: "&initialised=yes"},
	} {
		t.Run(name, func(t *testing.T) {
			d, module := &desk{t, t.TempDir()}, vendorModule(t, v.module)
			tokens := d.vendorTokens(module, v.pin, v.soPIN, v.uri, "one", "two", "three", "spare")
			own := vendorModule(t, v.module) // of the last node, so that only its token gets full
			uri := func(i int) string {
				uri := tokens[i].uri + "&pin-source=" + tokens[i].pin
				if v.uri == "" {
					uri += "&so-pin-source=" + tokens[i].soPIN
				}
				if i == 2 {
					uri = strings.Replace(uri, module, own, 1)
				}
				return uri
			}
			p := startPlugged(t, uri(0), uri(1), uri(2))
			publics := map[string]crypto.PublicKey{"a": p.CreateKey("a")}
			work := func() {
				t.Helper()
				for _, n := range p.Nodes {
					for name, public := range publics {
						p.AwaitSignature(n, name, public)
					}
				}
			}
			replaced, small := p.Nodes[1], p.Nodes[2]
			switchDevice(replaced, uri(3))
			p.FillDevice(replaced)
			awaitKeysInDevice(p, replaced, 1, false)
			work()

			for _, n := range p.Nodes {
				n.Stop()
			}
			for _, n := range p.Nodes {
				n.Start()
			}
			p.AwaitReady()
			for _, n := range p.Nodes {
				awaitKeysInDevice(p, n, 1, false)
			}
			work()

			if err := os.WriteFile(own+".room", []byte("0\n"), 0o600); err != nil {
				t.Fatal(err)
			}
			publics["b"] = p.CreateKey("b")
			awaitKeysInDevice(p, small, 1, true)
			work()
		})
	}
}

// Two nodes have YubiHSMs, and one has a software device, which reads no key of theirs. Such a key has two
// homes, and works at every node.
func TestYubiHSMsBesideAnotherDevice(t *testing.T) {
	if !proctest.InOwnProcess(t) {
		return
	}
	d := &desk{t, t.TempDir()}
	var uris []string
	_, tokens := d.yubiHSMs(2)
	for _, token := range tokens {
		uris = append(uris, token.uri+"&pin-source="+token.pin)
	}
	p := startPlugged(t, uris[0], uris[1], "soft:"+d.dir+"/device")
	d.says(p.Nodectl(nil, "--addr", p.Nodes[0].Addr, "key", "create", "a", "--type", "aes-256", "--copies", "2"), p.Nodes[0].Name, p.Nodes[1].Name)
	publics := map[string]crypto.PublicKey{}
	for name, n := range map[string]*proctest.Node{"b": p.Nodes[1], "c": p.Nodes[2]} {
		p.Nodectl(nil, "--addr", n.Addr, "key", "create", name, "--type", "ecdsa-p256", "--copies", "1")
		key, err := p.Client().Key(t.Context(), name)
		if err != nil {
			t.Fatal(err)
		}
		publics[name] = key.Public()
	}
	awaitKeysInDevice(p, p.Nodes[0], 2, false)
	awaitKeysInDevice(p, p.Nodes[1], 2, false)
	awaitKeysInDevice(p, p.Nodes[2], 1, false)
	for _, n := range p.Nodes {
		for name, public := range publics {
			p.AwaitSignature(n, name, public)
		}
	}
	if code, _, said := p.Try(nil, "--addr", p.Nodes[2].Addr, "key", "create", "d", "--type", "ecdsa-p256", "--copies", "2"); code == 0 ||
		!strings.Contains(said, p.Nodes[0].Name) {
		t.Errorf("exit %d, and it does not say where two devices can hold the key: %s", code, said)
	}
}
