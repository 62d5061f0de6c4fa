package simulation_test

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A claim is one row of the protections in a status.
type claim struct {
	api.Protection
	status api.Status
	state  *fsm.View // of the same node, from just before
}

// A refutation returns what contradicts a claim, or "". None may ask node/cluster/safety.
type refutation func(*world, claim) string

// byFiles are the rows whose trials touch no node. Every run checks them whenever it has settled.
func byFiles() map[api.ProtectionName]refutation {
	return map[api.ProtectionName]refutation{
		api.ProtectionDKEKAccess: (*world).refuteAccess,
		api.ProtectionBackups:    (*world).refuteBackups,
	}
}

func everyRow() map[api.ProtectionName]refutation {
	all := map[api.ProtectionName]refutation{
		api.ProtectionKeyDevices:     (*world).refuteKeyDevices,
		api.ProtectionFailures:       (*world).refuteFailures,
		api.ProtectionRequiredSinks:  (*world).refuteSetting,
		api.ProtectionTransitPort:    (*world).refuteSetting,
		api.ProtectionScratchDevices: (*world).refuteScratch,
		api.ProtectionPlans:          (*world).refutePlans,
	}
	maps.Copy(all, byFiles())
	return all
}

// tryProtections follows each step in a mixed cluster, and repairs nothing.
func (w *world) tryProtections() {
	if !w.mixed || len(w.running()) == 0 {
		return
	}
	for _, m := range those(w.members, func(*member) bool { return !w.faulty }) {
		w.trySettings(m)
	}
	w.checkClaims(pick(w, w.running()), everyRow())
}

// checkClaims gives a node time to notice what has happened. One that gives no status during a fault claims nothing.
func (w *world) checkClaims(m *member, rows map[api.ProtectionName]refutation) {
	claimsHold.eventually(func() string {
		state, status := m.View(), api.Status{}
		err := w.once(caller{w.cluster.Operators[0], m}, [16]byte{}, api.ClusterStatus, nil, &status)
		if err == nil {
			return w.refute(status, state, rows)
		} else if !w.faulty {
			return err.Error()
		}
		return ""
	})
}

func (w *world) refute(status api.Status, state *fsm.View, rows map[api.ProtectionName]refutation) string {
	claimsHold.require(len(status.Protections) == len(everyRow()), "rows and trials differ: %+v", status.Protections)
	for _, row := range status.Protections {
		found := ""
		switch {
		case rows[row.Name] == nil:
		case !status.Quorum && row.State == api.ProtectionGood:
			found = "the node has no quorum"
		case status.Quorum && row.State != api.ProtectionUnknown:
			found = rows[row.Name](w, claim{row, status, state})
		case !w.faulty && byFiles()[row.Name] == nil && row.Name != api.ProtectionPlans:
			found = "there is no fault"
		}
		if found != "" {
			return fmt.Sprintf("%s is %s at %s (%s), but %s", row.Name, row.State, status.Node.Name, row.Text, found)
		}
	}
	return ""
}

func (w *world) refuteKeyDevices(c claim) string {
	var unusable []storedVersion
	for _, v := range liveVersions(c.state) {
		working := those(w.members, func(m *member) bool { return w.worksAt(m, v) })
		if len(working) == 0 {
			unusable = append(unusable, v)
		}
		if !slices.ContainsFunc(c.status.KeyClasses, func(class api.KeyClass) bool {
			return class.Type == string(v.key.Type) && class.BlobKind == v.Material.BlobKind && len(class.Nodes) <= len(working)
		}) {
			return fmt.Sprintf("%v works only at %v: %+v", v, working, c.status.KeyClasses)
		}
	}
	if len(unusable) > c.Count || unusable != nil && c.State == api.ProtectionGood {
		return fmt.Sprintf("%v work nowhere", unusable)
	}
	return ""
}

// refuteFailures only counts, and tryStatus takes the nodes away. A node looks for damage of its share only periodically.
func (w *world) refuteFailures(c claim) string {
	spare := len(w.running()) - len(w.members)/2 - 1
	for _, plan := range neededSharings(c.state) {
		spare = min(spare, len(those(w.running(), func(m *member) bool { return holds(c.state, plan, m) }))-plan.Threshold)
	}
	if c.Count > max(spare, 0) || spare <= 0 && c.State == api.ProtectionGood {
		return fmt.Sprintf("%d of %v can be lost", spare, w.running())
	}
	return ""
}

// showing returns the members whose trial for a row had this result.
func (w *world) showing(row api.ProtectionName, result bool) []*member {
	return those(w.members, func(m *member) bool {
		found, tried := m.shown[row]
		return tried && found == result
	})
}

func (w *world) refuteSetting(c claim) string {
	if len(w.showing(c.Name, true)) == 0 {
		return ""
	}
	return w.unlessNamed(c, w.showing(c.Name, false))
}

func (w *world) refuteScratch(c claim) string {
	proven, ok := c.state.ProvenSharing()
	return w.unlessNamed(c, those(w.showing(c.Name, false), func(m *member) bool { return ok && holds(c.state, proven.Plan, m) }))
}

// unlessNamed refutes a row that omits members which lack its setting. During a fault it need only be bad.
func (w *world) unlessNamed(c claim, lacking []*member) string {
	for _, m := range lacking {
		if c.State == api.ProtectionGood || !w.faulty && !slices.Contains(c.Names, m.Name) {
			return fmt.Sprintf("%v has none", m)
		}
	}
	return ""
}

func (w *world) refuteAccess(c claim) string {
	good := c.State == api.ProtectionGood
	for _, kept := range w.dkekCopies {
		listed := slices.ContainsFunc(c.status.DKEK.Files, func(f api.DKEKFiles) bool { return f.Ceremony == kept.ceremony })
		for _, name := range slices.Sorted(maps.Keys(kept.combined)) {
			left := slices.Contains(kept.operators, name) && !slices.Contains(names(w.cluster.Operators), name)
			omitted := !listed || name != exportKeeper && !slices.Contains(c.Names, name)
			// A cluster that has imported its DKEK cannot know the files of the former one, and must not call the row good.
			if (left && good || omitted && (good || kept.cluster == w.cluster)) && opensAKey(kept.combined[name], c.state) {
				return fmt.Sprintf("%s (has left: %v) opens a key with %v", name, left, kept)
			}
		}
	}
	for _, t := range w.reportedThefts() {
		for r, kcvs := range wrappings(c.state) {
			if good && slices.Contains(kcvs, t.kcv) {
				return fmt.Sprintf("%v opens %v", t, r)
			}
		}
	}
	return ""
}

// backupOverdue is longer than the status lets a key wait for its backup, with or without a schedule.
const backupOverdue = 2*day + time.Hour

func (w *world) refuteBackups(c claim) string {
	if b := c.status.Backup; b != nil && w.newestBackup(c.status) == nil && (!b.Unconfirmed || c.State == api.ProtectionBad) {
		return "" // the nodes cannot know of the file's loss, as newestBackup has checked, or they warn of it
	}
	missing := w.inNoBackup(c.state)
	overdue := func(v storedVersion) bool { return w.now().Sub(time.UnixMilli(v.Created)) > backupOverdue }
	if len(missing) > c.Count || c.State == api.ProtectionGood && slices.ContainsFunc(missing, overdue) {
		return fmt.Sprintf("no file has %v, and %v are overdue", missing, those(missing, overdue))
	}
	return ""
}

func (w *world) refutePlans(c claim) string {
	p := w.stoppedPlan
	if p == nil || p.incarnation != c.state.Incarnation() || w.now().Sub(p.at) > api.PlanRetention ||
		c.State == api.ProtectionBad && slices.Contains(c.Names, p.id) {
		return ""
	}
	return "the last plan has stopped half way"
}

// Few seeds begin a rekey in a new cluster, whose keys the files of the former cluster still open.
func TestFilesOfAnImportedDKEKCountUntilTheDrop(t *testing.T) {
	testtier.Long(t)
	rekeying := false
	do := func(w *world) {
		var key api.Key
		w.ask(w.operator(), api.KeyCreate, api.KeyCreateRequest{Name: "ec-a", Type: string(typeOf("ec-a"))}, &key)
		w.made(w.operator(), key)
		w.makeEscrow()
		w.importIntoNewCluster(w.dkekCopies[0], w.storeBackup(w.operator()))
		rekeying = w.carryOut(api.DKEKRekey, api.RekeyRequest{Step: api.RekeyDeal}) == ""
		w.settle()
	}
	s := script{seed: 1, setup: setup{version: fsm.CommandVersion}, steps: []step{{action: action{do: do}}}}
	if o := s.run(t); o.failure != nil || !rekeying {
		t.Error(o.transcript())
	}
}
