package simulation_test

import (
	"crypto"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// behaviour is what the trials of a member's settings have shown, by the row that is about each setting.
type behaviour map[api.ProtectionName]bool

// trySettings tries each setting of a member once after it was configured. There must be no fault.
func (w *world) trySettings(m *member) {
	c := caller{w.cluster.Operators[0], m}
	if m.shown == nil {
		w.awaitService(m)
		m.shown = behaviour{api.ProtectionRequiredSinks: w.stopsWithoutSink(c), api.ProtectionTransitPort: w.servesTransit(m)}
	}
	if _, tried := m.shown[api.ProtectionScratchDevices]; !tried {
		w.tryDrill(c)
	}
}

func (w *world) askRandom(m *member) error {
	return w.once(caller{w.cluster.Operators[0], m}, [16]byte{}, api.Random, api.RandomQuery{Bytes: 1}, nil)
}

func (w *world) awaitService(m *member) {
	allEnds.eventually(func() string {
		if err := errors.Join(w.askRandom(m), m.Ready()); err != nil {
			return fmt.Sprintf("%v does not serve: %v", m, err)
		}
		return ""
	})
}

// stopsWithoutSink takes a node's sink away for one request. While it is there, ask reads the records in it.
func (w *world) stopsWithoutSink(c caller) bool {
	file := c.at.sinkFile()
	file.setBroken(true)
	err := w.askRandom(c.at)
	file.setBroken(false)
	w.awaitService(c.at)
	return err != nil
}

func (w *world) servesTransit(m *member) bool {
	defer w.web.CloseIdleConnections()
	response, err := w.web.Get("https://" + m.transitAddress() + "/v1/sys/health")
	if err == nil {
		response.Body.Close()
	}
	return err == nil
}

// tryDrill opens a drill, for which a node must find its scratch device, and denies it. Other refusals show nothing.
func (w *world) tryDrill(c caller) {
	var opened api.Ceremony
	if err := w.once(c, [16]byte{}, api.DKEKDrill, api.DrillRequest{}, &opened); err == nil {
		c.at.shown[api.ProtectionScratchDevices] = true
		w.ask(c, api.CeremonyDeny, sign(c.person, fsm.DomainDeny, opened), nil, api.CodeWrongState)
	} else if strings.Contains(err.Error(), "has no scratch device") {
		c.at.shown[api.ProtectionScratchDevices] = false
	}
}

// worksAt uses a version in a member's own device. It goes past the API, so that it needs no approval and is not
// forwarded.
func (w *world) worksAt(m *member, v storedVersion) bool {
	if !m.runs() {
		return false
	}
	d := clustertest.DeviceOf(m.Node)
	loaded, err := d.Slots().AcquireKey(w.ctx(), v.key, v.Version, true)
	if err != nil {
		return false
	}
	defer d.Slots().ReleaseKey(loaded)
	operation := device.Operation{Verb: fsm.Sign, Version: v.Version, Input: make([]byte, 32)}
	if v.key.Type.Symmetric() {
		operation.Verb, operation.Hash = fsm.MAC, keytype.ByName(v.key.Type).Hash
	} else if operation.Scheme = device.DefaultScheme(v.key.Type); isEC(v.key.Name) {
		operation.Hash = crypto.SHA256
	}
	_, err = d.PerformOperation(w.ctx(), loaded, operation)
	return err == nil
}

// isKnownToWorkAt is worksAt, unless a device holds a version that it could not load again and has yet to report it.
// That happens just after the restore of a backup from before a rewrap.
func (w *world) isKnownToWorkAt(m *member, v storedVersion, state *fsm.View) bool {
	if !w.worksAt(m, v) {
		return false
	}
	d, err := m.Node.Device(w.ctx())
	loads := err == nil && slices.Contains(wrappings(state)[ref{v.key.Name, uint32(v.N)}], d.KCV.String())
	return loads || slices.Contains(state.Coverage(v.key.ID, v.N), m.ID())
}

// combine returns what each person of an escrow gets from their file and that of the next person.
func (e escrowPeople) combine(contents map[string][]byte) map[string]*dkek.Secret {
	people, results := slices.Sorted(maps.Keys(contents)), map[string]*dkek.Secret{}
	for i, name := range people {
		pair := []string{name, people[(i+1)%len(people)]}
		slices.Sort(pair)
		var parts []*dkek.Secret
		for _, name := range pair {
			file, err := escrow.Parse(contents[name])
			must(err)
			share, err := file.Open(e.keys[name]...)
			filesOpen.require(err == nil, "the file of %s: %v", name, err)
			part, err := file.ComputePartial(share, pair)
			filesOpen.require(err == nil, "the file of %s: %v", name, err)
			parts = append(parts, part)
		}
		combined, err := dkek.CombineXORShares(parts)
		filesOpen.require(err == nil, "the files of %v: %v", pair, err)
		results[name] = combined
	}
	return results
}

// opensAKey reports whether a DKEK unwraps a key of a state.
func opensAKey(combined *dkek.Secret, state *fsm.View) bool {
	opens := func(blob []byte) bool {
		_, err := keyblob.Unwrap(combined, blob)
		return err == nil
	}
	return slices.ContainsFunc(liveVersions(state), func(v storedVersion) bool {
		return opens(v.Material.Blob) || v.Former != nil && opens(v.Former.Blob)
	})
}

// inNoBackup returns the versions of a state that are in none of the files that people have.
func (w *world) inNoBackup(state *fsm.View) []storedVersion {
	files := slices.Concat(w.backups, w.scheduledBackups)
	return those(liveVersions(state), func(v storedVersion) bool {
		return !slices.ContainsFunc(files, func(b *backup) bool {
			return slices.ContainsFunc(liveVersions(b.state()), func(saved storedVersion) bool {
				return slices.Equal(saved.Material.Public, v.Material.Public) && slices.Equal(saved.Material.Check, v.Material.Check)
			})
		})
	})
}
