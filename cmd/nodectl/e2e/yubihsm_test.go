//go:build pkcs11 && linux

package e2e

import (
	"context"
	"crypto"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/testyubihsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

// yubiHSMCluster is a cluster whose nodes reach stand-ins for YubiHSMs through Yubico's module.
type yubiHSMCluster struct {
	planCluster
	host    *testyubihsm.Host
	pin     string                                 // the source of every device's PIN
	devices map[*proctest.Node]*testyubihsm.Device // each node's own device
	spares  map[*proctest.Node]*testyubihsm.Device
	publics map[string]crypto.PublicKey // the signing keys, by name
	sealed  []byte                      // a ciphertext of the key named aes-256
}

func (p *yubiHSMCluster) uri(device *testyubihsm.Device) string {
	return drivers.TokenURI(device.Serial(), p.host.Module, "", "") + "&initialised=yes&pin-source=" + p.pin
}

// equip restarts a node that has a software device, with a blank YubiHSM and a blank spare.
func (p *yubiHSMCluster) equip(n *proctest.Node) {
	p.T.Helper()
	p.devices[n], p.spares[n] = p.host.AddDevice(p.T), p.host.AddDevice(p.T)
	n.Stop()
	n.Reconfigure(fmt.Sprintf("%q", "soft:"+n.DevicePath()),
		fmt.Sprintf("%q\nscratch: %q", p.uri(p.devices[n]), p.uri(p.spares[n])))
	n.Start()
	n.AwaitUnsealed()
}

// run runs a command that may take long.
func (p *yubiHSMCluster) run(args ...string) string {
	p.T.Helper()
	return p.Nodectl(nil, append([]string{"--timeout", proctest.SettleTime.String()}, args...)...)
}

// initialise erases a device and labels it. p.Nodectl provides no directory in which to record a rejected PIN.
func (p *yubiHSMCluster) initialise(t *testing.T, device *testyubihsm.Device, label string) {
	t.Helper()
	mustRun(t, `XDG_STATE_HOME="$1" "$2" device init --device "$3" --label "$4" --yes "$5"`,
		p.Dir, proctest.Program(t, "nodectl"), p.uri(device), label, device.Serial())
}

// awaitDevice waits until a node's description of its device satisfies a condition.
func (p *yubiHSMCluster) awaitDevice(n *proctest.Node, what string, is func(api.DeviceDetails) bool) {
	p.T.Helper()
	p.Eventually("the device of "+n.Name+" "+what, func(ctx context.Context) error {
		var d api.DeviceDetails
		_, err := p.Client(n).Do(ctx, api.DeviceInfo, api.DeviceQuery{Node: n.Name}, &d)
		if err == nil && !is(d) {
			err = fmt.Errorf("%+v, %+v", d, d.Restored)
		}
		return err
	})
}

// awaitKeys waits until every node's device holds all keys, and uses each key at each node.
func (p *yubiHSMCluster) awaitKeys() {
	p.T.Helper()
	for _, n := range p.Nodes {
		p.awaitDevice(n, "holds all keys", func(d api.DeviceDetails) bool {
			return d.State == string(hsm.Ready) && d.Restored != nil && d.Restored.Done == len(p.publics)+1
		})
	}
	p.useKeys()
}

func (p *yubiHSMCluster) useKeys() {
	p.T.Helper()
	for _, n := range p.Nodes {
		for name, public := range p.publics {
			p.AwaitSignature(n, name, public)
		}
		p.Eventually(n.Name+" decrypts", func(ctx context.Context) error {
			_, err := p.Client(n).Decrypt(ctx, "aes-256", p.sealed, nil)
			return err
		})
	}
}

// drill runs a drill at a node, and checks that it leaves neither the DKEK nor a key in the node's spare.
func (p *yubiHSMCluster) drill(n *proctest.Node) {
	p.T.Helper()
	imports := p.spares[n].Imports()
	p.run("dkek", "drill", "--node", n.Name, "--reason", "a test")
	if p.spares[n].Imports() == imports {
		p.T.Errorf("the drill at %s restored no key in the spare", n.Name)
	}
	p.Eventually("the spare is erased", func(context.Context) error {
		for _, label := range p.spares[n].Labels() {
			if strings.HasPrefix(label, "keycustodian ") {
				return fmt.Errorf("it holds %q", label)
			}
		}
		return nil
	})
}

// A cluster of YubiHSMs is set up, runs drills, survives the troubles of its devices, and replaces a device and a node.
func TestLifeOfAYubiHSMCluster(t *testing.T) {
	testtier.Slowest(t)
	if !proctest.InOwnProcess(t) {
		return
	}
	p := &yubiHSMCluster{
		host: testyubihsm.NewHost(t), publics: map[string]crypto.PublicKey{},
		devices: map[*proctest.Node]*testyubihsm.Device{}, spares: map[*proctest.Node]*testyubihsm.Device{},
	}
	p.Cluster = proctest.StartNodes(t, 3)
	p.pin = "file:" + writeInput(p.Cluster, "pin", []byte(testyubihsm.PIN))
	for _, n := range p.Nodes {
		p.equip(n)
	}
	first, second, third := p.Nodes[0], p.Nodes[1], p.Nodes[2]
	p.devices[first].AddOwnersObjects()

	t.Log("set-up")
	p.Nodectl(nil, "person", "new", "alice", "--dir", p.Dir, "--no-passphrase")
	setup := []string{"cluster", "setup", "--dir", p.Dir, "--no-escrow", "--yes", p.Path("alice.person")}
	for _, n := range p.Nodes {
		setup = append(setup, p.Prepare(n, p.Path("alice.person")))
	}
	p.run(setup...)
	p.AwaitReady()
	for _, keyType := range []string{"ecdsa-p256", "ecdsa-p521", "rsa-2048"} {
		p.run("key", "create", keyType, "--type", keyType)
		key, err := p.Client().Key(t.Context(), keyType)
		must(t, err)
		p.publics[keyType] = key.Public()
	}
	p.run("key", "create", "aes-256", "--type", "aes-256")
	encrypted, err := p.Client().Encrypt(t.Context(), "aes-256", []byte("a text"), nil)
	must(t, err)
	p.sealed = encrypted.Ciphertext
	p.awaitKeys()

	t.Log("drills with a blank spare, one in other use, and a labelled one")
	p.drill(first)
	p.initialise(t, p.spares[second], "in other use")
	p.MustFail(1, "dkek", "drill", "--node", second.Name, "--reason", "a test")
	p.initialise(t, p.spares[second], node.ScratchLabel)
	p.drill(second)

	t.Log("idle devices, and one that is unplugged and returned")
	for _, device := range p.devices {
		device.Idle(testyubihsm.SessionTimeout)
	}
	p.useKeys()
	p.devices[second].Unplug()
	p.awaitDevice(second, "is gone", func(d api.DeviceDetails) bool { return d.State == "gone" })
	p.useKeys()
	p.devices[second].Replug()
	p.awaitKeys()

	t.Log("a replaced device")
	replacement := p.host.AddDevice(t)
	second.Stop()
	second.Reconfigure(p.uri(p.devices[second]), p.uri(replacement))
	p.devices[second] = replacement
	second.Start()
	second.AwaitUnsealed()
	p.FillDevice(second)
	p.awaitKeys()

	t.Log("a replaced node")
	fourth := p.Add("node-4")
	fourth.AwaitUnsealed()
	p.equip(fourth)
	third.Kill()
	code := p.run("node", "setup", "--config", fourth.Config(), "--cluster", p.Path("cluster.json"))
	p.awaitMember(third, "is missed", func(m api.Member) bool { return !m.Leader && !m.Reachable })
	p.Nodes[2] = fourth
	p.run("node", "replace", third.Name, "--with", strings.TrimSpace(code), "--dir", p.Dir, "--yes")
	p.AwaitReady()
	p.awaitKeys()

	t.Log("a full device")
	p.devices[fourth].Fill(0)
	p.publics["late"] = p.CreateKey("late")
	p.awaitDevice(fourth, "is full", func(d api.DeviceDetails) bool { return d.Restored != nil && d.Restored.Full })
	p.useKeys()
}

// node setup accepts a spare YubiHSM, although that shows neither its state nor its label without a login.
func TestNodeSetupWithAYubiHSMAsTheSpare(t *testing.T) {
	if !proctest.InOwnProcess(t) {
		return
	}
	p := &yubiHSMCluster{host: testyubihsm.NewHost(t)}
	p.Cluster = &proctest.Cluster{T: t, Dir: t.TempDir()}
	p.pin = "file:" + writeInput(p.Cluster, "pin", []byte(testyubihsm.PIN))
	p.Nodectl(nil, "person", "new", "alice", "--dir", p.Dir, "--no-passphrase")
	said := p.MustFail(1, "node", "setup", "--name", "a", "--listen", proctest.FreeAddress(t),
		"--config", p.Path("etc/config.yaml"), "--dir", p.Path("data"), "--seal-copy", proctest.Stick(t),
		"--operator", p.Path("alice.person"), "--start-command", "false", // fails after all checks
		"--device", p.uri(p.host.AddDevice(t)), "--scratch", p.uri(p.host.AddDevice(t)))
	if !strings.Contains(said, "shows its state only after a login") || !strings.Contains(said, "cannot start the node") {
		t.Errorf("set-up did not warn and continue:\n%s", said)
	}
}

// awaitMember waits until the cluster could fill a device, and its status says this of a member.
func (p planCluster) awaitMember(n *proctest.Node, what string, is func(api.Member) bool) {
	p.T.Helper()
	p.Eventually(n.Name+" "+what, func(ctx context.Context) error {
		st, _, err := p.Client().Status(ctx)
		found := slices.ContainsFunc(st.Members, func(m api.Member) bool { return m.Name == n.Name && is(m) })
		if err == nil && !(found && st.Quorum && st.Restore.Possible) {
			err = fmt.Errorf("%+v", st)
		}
		return err
	})
}
