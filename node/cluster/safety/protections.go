package safety

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// protections defines the table of protections, in which each row assesses one safeguard of the cluster. A row is
// computed from a status alone, so an operator's program can also compute it for the predicted status after a plan.
var protections = []struct {
	name   api.ProtectionName
	assess func(*api.Status) finding
}{
	{api.ProtectionPlans, assessStoppedPlans},
	{api.ProtectionKeyDevices, assessKeyDevices},
	{api.ProtectionFailures, assessFaultTolerance},
	{api.ProtectionRequiredSinks, assessRequiredSinks},
	{api.ProtectionTransitPort, assessTransitPort},
	{api.ProtectionScratchDevices, assessScratchDevices},
	{api.ProtectionDKEKAccess, assessDKEKAccess},
	{api.ProtectionBackups, assessBackups},
}

// A finding is the assessment of one row.
type finding struct {
	text         string
	remedy       string // how to repair the row; a row is bad exactly if it has a remedy
	advice       string // how a good row could be strengthened
	missingFacts string // which facts are missing
	caveat       string // what the text does not cover, although the row may be good

	count        int      // the row's main figure, such as the number of key versions without a device
	names        []string // the nodes, people or plans that the row concerns
	needsRestart bool     // whether the remedy requires restarting the nodes in names
	margins      margins
}

// margins holds up to five measures of a row's safety, such as the number of nodes that can be lost. Each row chooses
// its own measures. They are used only to compare the row before and after a plan: it gets worse if any of them
// decreases, so a count of problems is stored negated.
type margins [5]int

// These are indexes into the margins that assessUniformSetting computes. The first margin is positive if any member
// has the feature. The second is the negated number of members that should have the feature but do not.
const marginEnabled, marginMissing = 0, 1

func (m margins) anyBelow(other margins) bool {
	for i := range m {
		if m[i] < other[i] {
			return true
		}
	}
	return false
}

// Protections computes the table of protections from a status.
func Protections(st *api.Status) (rows []api.Protection) {
	for _, p := range protections {
		f := p.assess(st)
		if len(st.Members) == 0 {
			f = finding{missingFacts: "this node has no cluster state"}
		} else if !st.Quorum {
			f.missingFacts = "this node has no quorum, so its state may be outdated"
		}
		row := api.Protection{Name: p.name, State: api.ProtectionGood, Count: f.count, Names: f.names, Text: f.String()}
		if f.remedy != "" {
			row.State, row.Remedy = api.ProtectionBad, f.remedy
		} else if f.missingFacts != "" {
			row.State = api.ProtectionUnknown
		} else {
			row.Recommendation = f.advice
		}
		rows = append(rows, row)
	}
	return rows
}

func (f finding) String() string {
	if f.caveat != "" {
		f.text += ", but " + f.caveat
	}
	return strings.Trim(f.text+"; "+f.missingFacts, "; ")
}

// ProtectionLabel returns the human-readable name of a row.
func ProtectionLabel(name api.ProtectionName) string {
	return strings.NewReplacer("_", " ", "dkek", "DKEK", "transit", "Transit").Replace(string(name))
}

// assessStoppedPlans checks for plans (signed lists of steps) that stopped before their last step. If a plan reported
// no completed step, it is unknown whether it changed anything, so it counts as a missing fact and sets no remedy.
func assessStoppedPlans(st *api.Status) finding {
	f := finding{count: len(st.StoppedPlans)}
	var texts []string
	for _, p := range st.StoppedPlans {
		f.names = append(f.names, p.ID)
		if p.Done == 0 {
			f.missingFacts = fmt.Sprintf("plan %.16s of %s (%s) may have begun before its program stopped reporting: "+
				"run the same command again, or cancel the plan", p.ID, p.Author, p.Intention)
			continue
		}
		texts = append(texts,
			fmt.Sprintf("plan %.16s of %s (%s) stopped after step %d of %d",
				p.ID, p.Author, p.Intention, p.Done, p.Steps))
		f.remedy = hints.For(cause.PlanStopped)
	}
	f.text = cmp.Or(strings.Join(texts, "; "), "no plan is known to have stopped half way")
	return f
}

// assessKeyDevices checks that each key version has a working device. A key class is a group of versions with the same
// type and format, and its Nodes are the members whose devices can serve them.
func assessKeyDevices(st *api.Status) finding {
	minDevices := math.MaxInt
	for _, class := range st.KeyClasses {
		minDevices = min(minDevices, len(class.Nodes))
	}
	unserved := unservedClasses(st.KeyClasses)
	f := finding{count: countVersions(unserved), margins: margins{minDevices, -countVersions(unserved)}}
	f.caveat = quarantineCaveat(st)
	switch {
	case unserved != nil:
		f.text = "no working device can use " + describeClasses(unserved)
		f.remedy = "those keys are unusable until you replace the failed device, " +
			"or bring back or add a member whose device supports them; do not wipe any device until then (docs/reference/devices.md)"
	case len(st.KeyClasses) == 0:
		f.text = "there are no keys"
	default:
		f.text = "each key version has at least " + words.Count(minDevices, "working device")
	}
	return f
}

// assessFaultTolerance reports how many nodes, operator keys and escrow shares the cluster can lose.
func assessFaultTolerance(st *api.Status) finding {
	canLose := st.CanLose
	spareEscrow, hasEscrow := spareEscrowShares(st.DKEK)
	f := finding{count: canLose.Nodes, margins: margins{canLose.Nodes, canLose.Operators, spareEscrow}}
	f.text = fmt.Sprintf("the cluster tolerates the loss of %s and of %s",
		words.Count(canLose.Nodes, "node"), words.Count(canLose.Operators, "operator key"))
	hasOneNodeByChoice := WorksAlone(st) && len(st.Members) == 1
	if canLose.Nodes == 0 && !hasOneNodeByChoice {
		f.remedy = "bring back, replace or add nodes until the cluster has a spare voter and a spare DKEK share"
	}

	// A key with few devices can become unusable through a loss of nodes that the cluster itself survives.
	var scarce []api.KeyClass
	var needed []string
	for _, class := range st.KeyClasses {
		if len(class.Nodes) == 0 || len(class.Nodes) > canLose.Nodes {
			continue
		}
		scarce = append(scarce, class)
		for _, id := range class.Nodes {
			needed = append(needed, deviceOf(st, id).Name)
		}
	}
	var caveats []string
	if scarce != nil {
		caveats = append(caveats,
			describeClasses(scarce)+" would be unusable after the loss of "+list(distinct(needed)))
	}
	if spareEscrow > 0 {
		f.text += ", and of " + words.Count(spareEscrow, "escrow share")
	} else if hasEscrow && !WorksAlone(st) {
		caveats = append(caveats, noSpareShare)
	}
	f.caveat = strings.Join(caveats, ", and ")
	return f
}

func assessTransitPort(st *api.Status) finding {
	return assessUniformSetting(st, "Transit port", "transit-listen",
		func(s *api.NodeSettings) bool { return s.TransitPort })
}

// assessUniformSetting checks a feature that every member should have if any member has it. feature is its name in
// messages, and setting is the configuration key that enables it.
func assessUniformSetting(st *api.Status, feature, setting string, has func(*api.NodeSettings) bool) finding {
	with, without, unknown := partitionBySetting(st.Members, has)
	f := finding{missingFacts: unknown, needsRestart: true, margins: margins{marginEnabled: min(len(with), 1)}}
	switch {
	case with == nil:
		f.text = "no member reports a " + feature
	case without == nil:
		f.text = fmt.Sprintf("there is a %s at %s", feature, list(with))
	default:
		f.count, f.names, f.margins[marginMissing] = len(without), without, -len(without)
		f.text = fmt.Sprintf("there is no %s at %s, but there is one at %s", feature, list(without), list(with))
		f.remedy = fmt.Sprintf("set %s in the configuration of %s, and restart the node", setting, list(without))
	}
	return f
}

// assessScratchDevices checks that each share holder with a card or token has configured a scratch device, the spare
// device in which it proves shares. This includes the holders of new shares that are not proven yet (UnprovenHolders).
func assessScratchDevices(st *api.Status) finding {
	hardwareHolders := slices.DeleteFunc(slices.Clone(st.Members), func(m api.Member) bool {
		holds := slices.ContainsFunc(st.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == m.ID }) ||
			slices.Contains(st.DKEK.UnprovenHolders, m.ID)
		return !holds || devicekind.Named(deviceOf(st, m.ID).Kind).Software
	})
	_, without, unknown := partitionBySetting(hardwareHolders, func(s *api.NodeSettings) bool { return s.Scratch })
	f := finding{count: len(without), names: without, missingFacts: unknown, needsRestart: true}
	f.margins = margins{-len(without)}
	f.text = "no node is known to be missing a scratch device setting that it needs"
	if without != nil {
		f.text = "no scratch device is configured at " + list(without) +
			", so a reshare or the replacement of a node cannot finish"
		f.remedy = "in each of those nodes' configurations, set scratch to a spare device, which they can share, " +
			"or set scratch: memory, which needs none; then restart them (docs/tasks/smartcard-hsm.md#the-scratch-device)"
	}

	// A drill or reshare needs a scratch device that can hold at least one of the cluster's keys. A scratch device is
	// usually the same model as the node's own device, so check that one, provided that its key types are known.
	var incompatible []string
	for _, m := range hardwareHolders {
		d := deviceOf(st, m.ID)
		supported := func(class api.KeyClass) bool { return canHold(d, class) }
		if len(d.Types) > 0 && len(st.KeyClasses) > 0 && !slices.ContainsFunc(st.KeyClasses, supported) {
			incompatible = append(incompatible, m.Name)
		}
	}
	if incompatible != nil && without == nil {
		f.caveat = "a drill or reshare will fail on " + list(incompatible) +
			" unless the scratch device supports one of the cluster's keys; " +
			"the node's own device supports none, so use a different model as the scratch device"
	}
	return f
}

// DrillAdvice explains how to finish the test of new shares, and names the holders that have yet to run it.
func DrillAdvice(status api.DKEK) string {
	if len(status.UnprovenAt) == 1 {
		return hints.For(cause.DrillDueAtNode, status.UnprovenAt[0])
	}
	holders := "each holder"
	if len(status.UnprovenAt) > 0 {
		holders = list(status.UnprovenAt)
	}
	return hints.For(cause.DrillDueAtNodes, holders)
}

// partitionBySetting returns the names of the members with and without a setting. unknown is a message that names the
// members whose settings are unknown, or "" if there are none.
func partitionBySetting(
	members []api.Member, has func(*api.NodeSettings) bool,
) (with, without []string, unknown string) {
	var unreported []string
	for _, m := range members {
		switch {
		case m.Settings == nil:
			unreported = append(unreported, m.Name)
		case has(m.Settings):
			with = append(with, m.Name)
		default:
			without = append(without, m.Name)
		}
	}
	if unreported != nil {
		unknown = "not checked at " + list(unreported) + ", which reported no settings"
	}
	return with, without, unknown
}

// assessBackups counts the key versions that are in no backup, and checks whether a local or offsite backup is overdue.
func assessBackups(st *api.Status) finding {
	gap := cmp.Or(st.BackupGap, &api.BackupGap{})
	f := finding{count: gap.Versions, margins: margins{-gap.Versions}}
	f.text = words.Count(gap.Versions, "key version is", "key versions are") + " not in any backup file"
	if st.Backup != nil && st.Backup.Unconfirmed {
		f.missingFacts = "the newest backup was sent but not confirmed, so its file may not exist"
	}
	if gap.AtLeast { // gap.Versions is only a lower bound
		f.text, f.missingFacts = "at least "+f.text, "too much has changed since the newest backup to count them all"
		if gap.Versions == 0 {
			f.text = "some key versions may not be in any backup file"
		}
	}
	switch age := st.Node.Time.Sub(gap.Since); {
	case gap.Versions == 0 && !gap.AtLeast:
		f.text = "no key version is waiting for a backup"
	case st.HostLog != nil && st.Backup == nil:
		// The nodes are embedded in a host program and share its log, which that program may back up itself.
		f.missingFacts = "the host program may have backups of its own, which the cluster cannot check"
	case gap.Versions > 0 && age > backupGracePeriod(st):
		f.text += ", and a backup is overdue"
		f.remedy = hints.For(cause.BackupOverdue)
	}
	if st.Offsite != nil && st.Offsite.Overdue {
		var problems []string
		if gap.Versions > 0 || gap.AtLeast { // otherwise the warning would begin with reassurance
			problems = append(problems, f.text)
		}
		late := fetcherNames(st.Offsite, func(f api.OffsiteFetcher) bool { return f.Overdue })
		if late != nil {
			problems = append(problems, "no recent backup was stored by the fetcher "+strings.Join(late, ", nor by "))
		}
		f.text = strings.Join(append(problems, DescribeLoss(st.Offsite)), "; ")
		f.remedy = hints.For(cause.FetcherOverdue)
	}
	return f
}

// backupGracePeriod returns how long a key may remain without a backup: an hour more than the shortest backup interval
// of any member, or two days if no member reports a schedule.
func backupGracePeriod(st *api.Status) time.Duration {
	var intervals []int64
	for _, m := range st.Members {
		if m.Settings != nil && m.Settings.BackupEverySeconds > 0 {
			intervals = append(intervals, m.Settings.BackupEverySeconds)
		}
	}
	if intervals == nil {
		return 48 * time.Hour
	}
	return time.Duration(slices.Min(intervals))*time.Second + time.Hour
}

func list(names []string) string { return strings.Join(names, ", ") }

// distinct returns a sorted copy of names without duplicates.
func distinct(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }
