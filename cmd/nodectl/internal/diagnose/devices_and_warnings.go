package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Thresholds for the free space on a node's disk, in bytes.
const (
	diskFull = 64 << 20
	diskLow  = 512 << 20 // matches docs/examples/alerts.yaml
)

// findDisks reports members that are running out of disk space.
func (e *examination) findDisks() {
	for i := range e.members {
		p := &e.members[i]
		if !p.hasStatus() || p.probe.status.Node.Disk == nil {
			continue
		}
		v, free := localdevice.VerdictWarning, p.probe.status.Node.Disk.Free
		if free < diskFull {
			v = localdevice.VerdictBroken
		}
		if free < diskLow {
			e.report(v, p.Name, "disk", fmt.Sprintf("%d MiB are left on the disk of its data folder", free>>20),
				"make room there: once it is full, the node takes part in no change")
		}
	}
}

// findDevices reports a missing DKEK (device key encryption key) and problems with the running members' devices.
// If a member returned no device details, the check falls back to the device's entry in e.best.
func (e *examination) findDevices() {
	if e.best == nil {
		return
	}
	if e.best.DKEK.State == "none" && len(e.best.Members) > 0 && !slices.Contains(e.best.Topics, api.TopicRebuild) {
		e.report(localdevice.VerdictBroken, "", "DKEK",
			"the cluster has none yet: it can make no keys; "+hints.OrImportDKEK, "nodectl dkek create")
	}

	for i := range e.members {
		p := &e.members[i]
		if !p.participates() {
			continue
		}
		var d api.DeviceDetails
		if p.hasStatus() && p.probe.device != nil {
			d = *p.probe.device
			e.findLowPINTries(p.Name, d)
		} else if at := slices.IndexFunc(e.best.Devices, func(d api.Device) bool { return d.Node == p.ID }); at >= 0 {
			d.Device = e.best.Devices[at]
		} else {
			continue
		}

		if what, fix := e.deviceProblem(p.Name, d); what != "" {
			e.report(localdevice.VerdictBroken, p.Name, "device", what, fix)
		}
		if r := d.Restored; r != nil && r.Failed > 0 {
			e.report(localdevice.VerdictWarning, p.Name, "device",
				fmt.Sprintf("%s could not be loaded or proven, of %d", words.Count(r.Failed, "key version"), r.Total),
				"the node tries again by itself, and its log says why: journalctl -u keycustodian")
		}
		if len(d.Aside) > 0 {
			what := words.Count(len(d.Aside)+d.MoreAside, "object in it belongs", "objects in it belong") + " to no key"
			if warning := cli.OnlyCopyWarning(p.Name, d.Aside, e.best.Cluster.Incarnation); warning != "" {
				what += "; " + warning
			}
			e.report(localdevice.VerdictWarning, p.Name, "device", what, "nodectl device aside --node "+p.Name)
		}
		if d.UnknownObjects > 0 {
			e.report(localdevice.VerdictUnchecked, p.Name, "device", cli.UnknownObjectsMessage(d.UnknownObjects), "")
		}
	}
}

// deviceProblem returns why a device cannot be used and how to fix that. Both results are empty if the device works
// or another check reports the problem.
func (e *examination) deviceProblem(name string, d api.DeviceDetails) (what, fix string) {
	which, why := fmt.Sprintf("%s %s", d.Kind, d.Serial), ""
	if d.Serial == "" { // the node has not found its device since it started
		which = "its device"
	}
	if d.Why != "" {
		why = ": " + d.Why
	}
	replace := "nodectl device replace --node " + name + ` --reason "new device"`

	switch {
	case d.State == "gone" && causes.FromDevice(d) == api.CauseDeviceStorage:
		return which + " cannot be used" + why,
			"make its storage writable again, then the node goes on by itself; see on that node nodectl device doctor"
	case d.State == "gone" && causes.FromDevice(d) == api.CauseDeviceInUse:
		return which + " cannot be used" + why,
			"end the other program that uses it, then the node goes on by itself; see on that node nodectl device doctor"
	case d.State == "gone":
		return which + " is gone" + why,
			"put it back, or see on that node nodectl device doctor; where it is dead, put in a blank one, then " +
				replace
	case d.State == "locked":
		return which + " is locked" + why, "on that node: " + atSocket + "device enter pin"
	case e.best.DKEK.KCV == "": // there is no DKEK yet, which nodectl dkek create fixes
		return "", ""
	case d.State == "blank":
		return which + " (blank) does not hold the DKEK", e.unlessProvisioning(replace)
	case d.State == api.DeviceFormer && d.Why == "": // findNodeWarnings reports the rekey
		return "", ""
	case d.State != "ready" || (d.KCV != "" && d.KCV != e.best.DKEK.KCV):
		what = fmt.Sprintf("%s (%s) does not hold the DKEK", which, d.State)
		if d.KCV != "" && d.KCV != e.best.DKEK.KCV {
			what = which + " holds another DKEK than the cluster's"
		}
		return what, e.unlessProvisioning(
			"put back the device that belongs to this node; or, if nothing in this one is needed: " +
				replace + ", which wipes it")
	case d.Why != "":
		return which + " cannot be used" + why, "what it says; nodectl device info --node " + name
	}
	return "", ""
}

// findLowPINTries checks the remaining PIN and SO-PIN tries with the thresholds of nodectl device doctor. A negative
// count is unknown. A blocked SO-PIN is only a warning here, because the device's keys still work.
func (e *examination) findLowPINTries(name string, d api.DeviceDetails) {
	if d.State == "blank" { // a blank device has no PINs yet
		return
	}
	s := localdevice.DeviceSummary{UserTries: d.UserTries, SOTries: d.SOTries}
	if f := s.CheckPINTries(); s.UserTries >= 0 && f.Verdict != localdevice.VerdictOK {
		fix := "find the right PIN before another one is sent; on that node: " + atSocket + "device enter pin"
		if f.Verdict == localdevice.VerdictBroken {
			fix = "on that node: " + atSocket + "device pin unblock"
		}
		e.report(f.Verdict, name, f.Check, f.What, fix)
	}
	if f := s.CheckSOPINTries(); s.SOTries >= 0 && f.Verdict != localdevice.VerdictOK {
		if f.Verdict == localdevice.VerdictBroken {
			f.Fix = "its keys go on working, but plan for another device: a blocked PIN can never be unblocked"
		}
		e.report(localdevice.VerdictWarning, name, f.Check, f.What, f.Fix)
	}
}

// findShareShortage adds a finding if a blank device could not be provisioned from the available shares, or if a
// cluster of at least three members cannot tolerate the loss of another node.
func (e *examination) findShareShortage() {
	if e.best == nil || (!e.best.DKEK.Proven && e.best.DKEK.Unproven == 0) {
		return
	}
	r, lose := e.best.Restore, e.best.CanLose
	switch missing := r.Needed - len(r.Holders); {
	case slices.Contains(e.best.Topics, api.TopicLost): // findLostShares has reported it
	case missing > 0:
		by := ""
		if !e.best.Quorum { // other nodes may know of more holders
			by = ", as far as " + e.best.Node.Name + " can tell"
		}
		fix := "bring back the nodes that are missing, and lose no device until then; " +
			"for shares that cannot be read nodectl dkek reshare, once enough others are there"
		if way := e.best.DKEK.Recovery; way != nil && e.best.Quorum { // the advised steps need a quorum
			fix = way.Advice
		}
		e.report(localdevice.VerdictBroken, "", "shares",
			fmt.Sprintf("no blank device could be filled now%s: %s. %d more must come back", by, r.Why, missing), fix)
	case e.best.Quorum && e.best.DKEK.Recovery != nil && e.best.DKEK.Recovery.Way != api.ByShares:
		e.report(localdevice.VerdictBroken, "", "shares", "no blank device could be filled now: "+r.Why,
			e.best.DKEK.Recovery.Advice)
	case e.best.Quorum:
		if !r.Possible {
			e.report(localdevice.VerdictBroken, "", "shares", "no blank device could be filled now: "+r.Why,
				"mend what is above")
		}
		if lose.Nodes > 0 || len(e.members) < 3 {
			return
		}
		why := "with one voter less there is no quorum"
		if lose.Shares == 0 {
			why = fmt.Sprintf("%s there, and %d are needed",
				words.Count(len(r.Holders), "holder of a share is", "holders of shares are"), r.Needed)
		}
		fix := "bring back or replace those that are missing"
		if replaced := e.names(func(p *memberInfo) bool { return p.ReplacedBy != "" }); len(replaced) > 0 {
			fix = "first remove those that were replaced: " + strings.Join(replaced, ", ")
		}
		e.report(localdevice.VerdictWarning, "", "margin", "no further node may be lost: "+why, fix)
	}
}

// findVersions reports the members that prevent the cluster from moving to the next command version.
func (e *examination) findVersions() {
	if e.best == nil {
		return
	}
	next := slices.ContainsFunc(e.best.Members, func(m api.Member) bool { return m.ReadsTo > e.best.CommandVersion })
	for _, m := range e.best.Members {
		if next && m.ReadsTo <= e.best.CommandVersion && m.ReplacedBy == "" {
			e.report(localdevice.VerdictWarning, m.Name, "version",
				fmt.Sprintf("it reads commands up to version %d only, and holds the others back (%s)",
					m.ReadsTo, cmp.Or(m.Version, "its program is not known")),
				"bring it back if it is away, and upgrade it; only where it never comes back: nodectl cluster remove "+
					m.Name)
		}
	}
}

// findLostShares relays the most serious warning: too few shares remain to reconstruct the DKEK.
func (e *examination) findLostShares() {
	e.relayWarnings(e.best, "", map[api.Topic]localdevice.Verdict{api.TopicLost: localdevice.VerdictBroken})
}

// findNodeWarnings relays warnings that the other checks do not cover. Warnings about the whole cluster come from
// e.best, and those about a single node come from each member's own status.
func (e *examination) findNodeWarnings() {
	e.relayWarnings(e.best, "", map[api.Topic]localdevice.Verdict{
		api.TopicShared:          localdevice.VerdictBroken,
		api.TopicClock:           localdevice.VerdictBroken,
		api.TopicWeakKeys:        localdevice.VerdictBroken,
		api.TopicDisk:            localdevice.VerdictWarning,
		api.TopicCeremony:        localdevice.VerdictBroken,
		api.TopicReshare:         localdevice.VerdictWarning,
		api.TopicDrill:           localdevice.VerdictWarning,
		api.TopicDrillDue:        localdevice.VerdictWarning,
		api.TopicCopies:          localdevice.VerdictWarning,
		api.TopicBackup:          localdevice.VerdictWarning,
		api.TopicRule:            localdevice.VerdictBroken,
		api.TopicWeakness:        localdevice.VerdictWarning,
		api.TopicEscrow:          localdevice.VerdictWarning,
		api.TopicDeletedInUse:    localdevice.VerdictWarning,
		api.TopicDeletedByClient: localdevice.VerdictWarning,
		api.TopicFormerOperator:  localdevice.VerdictWarning,
		api.TopicFormerDevice:    localdevice.VerdictWarning,
		api.TopicKeyCertificate:  localdevice.VerdictWarning,
		api.TopicRotation:        localdevice.VerdictWarning,
		api.TopicClientEnd:       localdevice.VerdictWarning,
		api.TopicKeyClients:      localdevice.VerdictWarning,
		api.TopicRekey:           localdevice.VerdictWarning,
		api.TopicSnapshot:        localdevice.VerdictWarning,
		api.TopicLimit:           localdevice.VerdictWarning,
		api.TopicRebuild:         localdevice.VerdictBroken,
	})

	for i := range e.members {
		if p := &e.members[i]; p.hasStatus() {
			e.relayWarnings(p.probe.status, p.Name, map[api.Topic]localdevice.Verdict{
				api.TopicRecord: localdevice.VerdictBroken, api.TopicAudit: localdevice.VerdictBroken,
				api.TopicCertificate: localdevice.VerdictWarning, api.TopicLogin: localdevice.VerdictWarning,
			})
			// Refused logins are not warnings, because it is unknown who attempted them.
			for _, line := range p.probe.status.RefusedLogins {
				e.report(localdevice.VerdictUnchecked, p.Name, string(api.TopicLogin), line, "")
			}
		}
	}
}

// relayWarnings turns each warning whose topic is in topics into a finding with that topic's verdict. Most warnings
// contain their own advice, so only a few get a separate fix. status may be nil.
func (e *examination) relayWarnings(status *api.Status, node string, topics map[api.Topic]localdevice.Verdict) {
	if status == nil || len(status.Topics) != len(status.Warnings) {
		return
	}
	for i, text := range status.Warnings {
		topic := status.Topics[i]
		v, ok := topics[topic]
		if !ok {
			continue
		}

		fix, cause := "", causes.FromWarning(status.WarningCauses, topic, text)
		if topic == api.TopicCopies && causes.IsMissingRemedy(status, text) {
			fix = "each device takes up what it lacks by itself: nodectl device list says how far they are"
		}
		if cause == api.CauseBackupFails {
			fix = "let the node write to its backup-dir; under systemd the unit needs ReadWritePaths= for it"
		}
		if cause == api.CauseSinkFails {
			fix = "remove that cause: the node then sends what the sink lacks by itself"
		}
		if topic == api.TopicCertificate {
			fix = "write the new certificate and its key to the same files: the node takes them up within seconds"
		}
		if cause == api.CauseJWKSFails {
			fix = "check that node's jwks-hosts and jwks-ca, which it reads at its start, and that it reaches the issuer; " +
				"if the login has the wrong address, correct it with nodectl client set"
		}
		e.report(v, node, string(topic), text, fix)
	}
}
