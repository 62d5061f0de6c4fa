package safety

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// A rebuild creates a new cluster from a backup, and the result can be less safe than the cluster that wrote the
// backup. To show approvers the difference, this file reconstructs the previous cluster's status, and uses it as the
// baseline of a [Projection], which predicts the status after a plan.
//
// The two are compared by their [Protections], a table that assesses each safeguard of a cluster. A key class
// ([api.KeyClass]) is a group of key versions that the same devices can use.

// StatusFromBackup reconstructs the status of the cluster that wrote a backup, as far as [Protections] needs it. The
// backup must have a DKEK. A backup does not record which members were responding, so all are assumed to be reachable.
// kcv identifies the DKEK that a rebuild imports. classes lists the imported key versions, and need not have Nodes set.
func StatusFromBackup(b *fsm.BackupSummary, kcv dkek.KCV, classes []api.KeyClass) api.Status {
	view := b.State
	cluster, _ := view.Cluster()
	proven, _ := view.ProvenSharing()

	// Build the status inside a projection, whose Deal method computes how many shares and nodes can be lost.
	p := NewProjection(api.Status{RequireAudit: cluster.Policy.RequireAudit, KeyClasses: classes})
	st := &p.after
	st.CanLose = SpareSigners(view, b.Time) // how many operator keys and approver keys can be lost
	st.Operators = len(cluster.Operators.Operators)
	st.DKEK = api.DKEK{KCV: kcv.String(), FormerDevices: apiform.FormerDevices(view)}
	for _, files := range view.DKEKFiles() {
		if files.KCV != kcv {
			continue
		}
		shown := apiform.DKEKFiles(files, cluster.Operators)
		st.DKEK.Files = append(st.DKEK.Files, shown)
		if len(shown.People) > 0 && !shown.Unfinished {
			st.DKEK.Escrow = &api.Escrow{Threshold: shown.Threshold, People: shown.People}
		}
	}

	var holders []string
	for _, m := range slices.SortedFunc(view.Members(), compareNames) {
		member := api.Member{ID: m.ID.String(), Name: m.Name, Reachable: true}
		if m.Voter {
			member.Suffrage = "voter"
		}
		if s := m.ValidSettings(); s != nil {
			member.SealSource = s.SealSource
			member.Settings = &api.NodeSettings{
				RequiredSink: len(s.RequiredSinks) > 0, TransitPort: s.TransitPort != 0, Scratch: s.Scratch,
				BackupEverySeconds: s.BackupEverySeconds,
			}
		}
		st.Members = append(st.Members, member)
		if m.Device != nil && m.Device.KCV != (dkek.KCV{}) { // only a device that has a DKEK counts
			st.Devices = append(st.Devices, apiform.Device(m, 0)) // 0 keys: Protections does not read that count
		}
		if proven.Plan.HolderIndex(m.ID) >= 0 && !m.LostShareOf(&proven.Plan) {
			holders = append(holders, member.ID)
		}
	}

	p.Deal(holders, proven.Plan.Threshold)
	st.CanLose.Nodes = max(0, st.CanLose.Nodes) // fewer shares than the threshold may have been left
	placeKeys(st)
	return *st
}

func compareNames(a, b *fsm.Member) int { return strings.Compare(a.Name, b.Name) }

// placeKeys assigns each class of keys to the responding devices that can hold it.
func placeKeys(st *api.Status) {
	for i := range st.KeyClasses {
		class := &st.KeyClasses[i]
		class.Nodes = nil
		for _, d := range st.Devices {
			if !d.Silent && canHold(d, *class) {
				class.Nodes = append(class.Nodes, d.Node)
			}
		}
	}
}

// CompareWithBackup completes the projection of a rebuild, so that [Projection.Effects] compares the new cluster with
// backup, a result of [StatusFromBackup]. imported has the same key classes, with the formats of wrapped keys that
// they have in the new cluster. spareOperators is the number of operator keys that the new cluster can lose.
func (p *Projection) CompareWithBackup(backup api.Status, imported []api.KeyClass, spareOperators int) {
	p.before, p.isRebuild = backup, true
	p.dealsShares = true // a resumed rebuild may have dealt the shares in an earlier plan
	p.after.CanLose.Operators = spareOperators
	p.after.KeyClasses = slices.Clone(imported)
	placeKeys(&p.after)
}

// SingleHostWarning is the warning about a DKEK that was once held by a single node.
const SingleHostWarning = "a single machine has held the whole DKEK: once several nodes hold shares, " +
	"replace the DKEK and generate new keys (docs/tasks/rekey.md)"

// WarningsLostInRebuild returns the status warnings of the backed-up cluster that a rebuild silences without removing
// their cause. For example, the new cluster has no record of the shares on the previous nodes' disks.
//
// The other warnings need no entry here. [Projection.Effects] covers those of [Protections]. The rest either concern
// the operation of the previous nodes, or reappear because the rebuild restores keys, clients, rules and records.
func (p *Projection) WarningsLostInRebuild(b *fsm.BackupSummary) (effects []Effect) {
	addBad := func(text string) { effects = append(effects, Effect{Text: noLongerWarns + text, Bad: true}) }
	// The origin Single means that one node held the whole DKEK. A higher threshold does not undo that exposure.
	if proven, _ := b.State.ProvenSharing(); proven.Plan.Origin == dkek.Single && p.after.DKEK.Threshold > 1 {
		addBad(SingleHostWarning)
	}
	if _, ok := b.State.FormerSharing(); ok {
		addBad("a rekey is unfinished: the previous nodes' disks still have shares of the former DKEK")
	}
	if cluster, _ := b.State.Cluster(); cluster.ReshareDue != "" {
		addBad("a reshare is due (" + cluster.ReshareDue + "): the shares on the previous nodes' disks stay valid")
	}
	if n := b.Versions[fsm.Pending]; n > 0 {
		text := words.Count(n, "key version") + " will no longer be scheduled for destruction: delete each again"
		effects = append(effects, Effect{Text: text, Bad: true})
	}

	var weak []string
	for m := range b.State.Members() {
		// SealKept describes weaknesses in the storage of the seal secret, which encrypts the member's share on disk.
		if m.SealKept != "" || (m.Device != nil && m.Device.Weakness != "") {
			weak = append(weak, m.Name)
		}
	}
	if weak != nil { // not marked as bad: most software nodes have this warning, and it would obscure the others
		text := "the device or seal secret is weakly protected at the previous nodes " + list(distinct(weak))
		effects = append(effects, Effect{Text: noLongerWarns + text})
	}
	return effects
}

const noLongerWarns = "the status no longer warns that "
