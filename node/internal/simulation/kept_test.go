package simulation_test

import (
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

func keptActions() []action {
	return []action{
		{"back up", 4, func(w *world) { w.backUp() }},
		{"escrow", 3, (*world).makeEscrow},
		{"export the DKEK", 2, (*world).exportDKEK},
		{"lose all machines", 2, (*world).loseAllMachines},
		{"lose a majority", 1, (*world).loseMajority},
		{"follow the advice on lost shares", 3, (*world).followAdvice},
		{"refill all devices", 1, (*world).refillAll},
		{"steal a device", 2, (*world).stealDevice},
		{"report thefts", 3, (*world).reportThefts},
		{"start an application", 2, (*world).startApplication},
	}
}

// disasterUrn has more of the actions on which the return of the keys depends. Among all actions, a key, an escrow, a
// backup, a rekey and a loss seldom come in this order.
func disasterUrn() (urn []action) {
	more := map[string]int{
		"create": 14, "rotate": 4, "back up": 10, "escrow": 6, "export the DKEK": 4, "join": 3,
		"take steps of a rekey": 4, "take one step of a rekey": 12, "steal a device": 6, "report thefts": 6,
		"restore": 12, "lose a majority": 4, "follow the advice on lost shares": 4, "lose all machines": 4,
		"refill all devices": 10,
	}
	for _, name := range slices.Sorted(maps.Keys(more)) {
		urn = append(urn, slices.Repeat([]action{actionNamed(name)}, more[name])...)
	}
	return urn
}

// kept is what exists outside the machines, and so outlasts them.
type kept struct {
	dkekCopies       []*dkekCopy
	backups          []*backup
	scheduledBackups []*backup
	clusterFiles     []*clusterFile
	thefts           []*theft
	formerGoverns    uint64 // of all lost clusters, so that no new operator gets the name of an earlier one
	restores         int    // completed in all clusters
}

// newestState returns the state of the running member that has come furthest, or nil.
func (w *world) newestState() (newest *fsm.View) {
	position := func(v *fsm.View) []uint64 { return []uint64{v.Incarnation(), v.Index()} }
	for _, m := range w.running() {
		if view := m.View(); newest == nil || slices.Compare(position(view), position(newest)) > 0 {
			newest = view
		}
	}
	return newest
}

// keepFiles follows each step: people and the thief copy what the machines have written.
func (w *world) keepFiles() {
	if w.faulty { // the members that run may be behind the model
		w.copyScheduled(nil)
		return
	}
	state := w.newestState()
	w.copyScheduled(state)
	w.noteWrappings(state)
}

// checkKept compares the status of a settled member with what people and the thief have.
func (w *world) checkKept(m *member) {
	c := caller{w.cluster.Operators[0], m}
	state, status := m.View(), w.status(c)
	w.promisedRestore(status)
	w.checkOlder(c, status)
	w.checkThefts(c, status)
	if w.refute(status, state, byFiles()) != "" {
		w.checkClaims(m, byFiles())
	}
}

// promisedRestore returns the backup and the DKEK from which a status promises a restore, or nil. It checks that
// people have files of that DKEK, and that it is the one of the backup's blobs.
func (w *world) promisedRestore(status api.Status) (*backup, string) {
	b, d := w.newestBackup(status), status.DKEK
	if b == nil || d.Recovery == nil || !status.Quorum {
		return nil, ""
	}
	kcv, promise := d.Recovery.RebuildKCV, "names files that open"
	if status.Keys.Versions > 0 && !slices.ContainsFunc(status.Topics, func(t api.Topic) bool {
		return t == api.TopicEscrow || t == api.TopicBackup || t == api.TopicLost
	}) {
		kcv, promise = d.KCV, "has no warning about the files of the DKEK in force and"
	}
	if kcv == "" {
		return nil, ""
	}
	statusHolds.require(len(w.copiesOf(kcv)) > 0, "status %s %v, but people have no such files", promise, b)
	for r, kcvs := range wrappings(b.state()) {
		// rekey.md: a backup from between steps 2 and 4 opens with files of the former DKEK, "apart from keys made
		// under the new DKEK".
		v := b.versions[r]
		madeLater := slices.Contains(kcvs, d.KCV) && (v == nil || w.restored || !slices.Contains(v.wrappedBy, kcv))
		statusHolds.require(slices.Contains(kcvs, kcv) || madeLater,
			"status %s %v, but they do not open its keys", promise, b)
	}
	return b, kcv
}

// proceduresOf returns the procedures of an operator who has just refreshed the cluster file. Close their client.
func (w *world) proceduresOf(c caller) *operator.Operator {
	members, operators := c.at.Pins()
	return operator.New(operator.Config{
		Client: w.connect(c.person, c.at), Signer: c.Key,
		Cluster:   &client.ClusterFile{Format: client.ClusterFormat, Cluster: members, Operators: &operators},
		ClockSkew: operator.DefaultClockSkew + time.Duration(w.ahead.Load()), // only the clocks of the nodes jump
	})
}
