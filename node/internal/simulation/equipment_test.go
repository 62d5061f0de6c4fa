package simulation_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
)

// A deviceModel says which keys a device can hold. The zero value holds all.
type deviceModel struct {
	kind   string
	format string // the only kind of blob that it reads, if any
	lacks  []hsm.KeyType
}

var deviceModels = []deviceModel{
	{kind: soft.Kind},
	{"smartcard-hsm", hsm.BlobSmartCardHSM, []hsm.KeyType{hsm.HMAC384, hsm.MLDSA44}},
	{"smartcard-hsm", hsm.BlobSmartCardHSM, []hsm.KeyType{hsm.HMAC384, hsm.MLDSA44, hsm.AES256}},
	{"pkcs11", hsm.BlobPKCS11, []hsm.KeyType{hsm.MLDSA44}},
}

func (d deviceModel) String() string { return fmt.Sprintf("a %s device without %v", d.kind, d.lacks) }

func (d deviceModel) makes(name string) bool { return !slices.Contains(d.lacks, typeOf(name)) }

func (d deviceModel) canHold(v storedVersion) bool {
	return d.makes(v.key.Name) && (d.format == "" || d.format == v.Material.BlobKind)
}

// A limitedDevice is a software device with the kind and the capabilities of a model.
type limitedDevice struct {
	card
	model deviceModel
}

func (d limitedDevice) Info(ctx context.Context) (hsm.Info, error) {
	info, err := d.card.Info(ctx)
	info.Kind = d.model.kind
	return info, err
}

func (d limitedDevice) Capabilities() hsm.Capabilities {
	can := d.card.Capabilities()
	can.Types = slices.DeleteFunc(can.Types, func(t hsm.KeyType) bool { return slices.Contains(d.model.lacks, t) })
	if d.model.format != "" {
		can.BlobKinds = []string{d.model.format}
	}
	return can
}

// equipment is what differs between the nodes of a mixed cluster.
type equipment struct {
	device       deviceModel
	scratch      bool
	fullScratch  bool // the scratch device holds all keys, and not only those that the node's own can
	requiredSink bool // otherwise it has a sink that is not required
	port         bool // for Transit
}

func (e equipment) String() string {
	return fmt.Sprintf("%v (scratch device: %v, required sink: %v, Transit port: %v)",
		e.device, e.scratch, e.requiredSink, e.port)
}

func (e equipment) lacksScratch() bool { return e.device.format != "" && !e.scratch }

func drawEquipment(r *rand.Rand) equipment {
	e := equipment{device: deviceModels[max(0, r.IntN(len(deviceModels)+1)-1)]}
	e.scratch, e.requiredSink, e.port = e.device.kind != soft.Kind && r.IntN(5) > 0, r.IntN(3) > 0, r.IntN(4) > 0
	return e
}

// equip takes effect at the member's next start. A device of another model must be blank.
func (m *member) equip(e equipment) {
	m.has, m.shown = e, nil
	m.Config.Device.Device, m.Config.OpenScratch = limitedDevice{card{m.Device}, e.device}, nil
	if e.scratch {
		scratch, model := m.Config.Device, e.device
		if e.fullScratch {
			model = deviceModel{kind: model.kind}
		}
		scratch.Device = limitedDevice{card{hsmtest.Fault(soft.NewMemory(soft.Options{}))}, model}
		m.Config.OpenScratch = func(context.Context) (hsm.Token, error) { return scratch, nil }
	}
	if m.Config.TransitListen = ""; e.port {
		m.Config.TransitListen = m.transitAddress()
	}
	file := m.sinkFile()
	m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + file.path(), Required: e.requiredSink}}
	if !m.sink.broken {
		must(os.MkdirAll(file.folder, 0o700))
	}
	if e.requiredSink {
		m.sink.folder = file.folder
	} else {
		m.sink = sink{}
	}
}

func (m *member) transitAddress() string { return m.Host + ":8200" }

// sinkFile is the sink of a member of a mixed cluster, whether it is required or not.
func (m *member) sinkFile() *sink { return &sink{folder: filepath.Join(m.folder, "audit")} }

func (m *member) hasPort() bool { return m.Config.TransitListen != "" }

func (m *member) hasRequiredSink() bool { return m.sink.folder != "" }

// A storedVersion is a key version as a state has it.
type storedVersion struct {
	key *fsm.Key
	*fsm.Version
}

func (v storedVersion) String() string { return fmt.Sprintf("%s@%d", v.key.Name, v.N) }

func liveVersions(state *fsm.View) (all []storedVersion) {
	for key := range state.Keys("", "") {
		for v := range state.Versions(key.ID) {
			if v.State.Live() {
				all = append(all, storedVersion{key, v})
			}
		}
	}
	return all
}

// eligible returns the members whose devices can hold a version, whether they work or not.
func (w *world) eligible(v storedVersion) []*member {
	return those(w.members, func(m *member) bool { return m.has.device.canHold(v) })
}

// eligibleFor is eligible for NAME@NUMBER. It returns all members if no running one knows that version.
func (w *world) eligibleFor(version string) []*member {
	for _, v := range liveVersions(w.newestView()) {
		if v.String() == version {
			return w.eligible(v)
		}
	}
	return w.members
}
