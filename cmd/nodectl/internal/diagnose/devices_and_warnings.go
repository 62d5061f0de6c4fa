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

// These checks of nodectl cluster diagnose cover disks, devices, shares and the warnings that the nodes raise
// themselves. Facts about the whole cluster come from e.bestStatus, the most reliable status that any node returned,
// which is nil if none did. Facts about one member come from its probe, which holds that member's own responses.
//
// Each call of e.report adds a finding, which consists of a verdict, the node's name (noNode for the whole cluster),
// the name of the check, the problem and the suggested fix.

// Thresholds for the free space on a node's disk, in bytes.
const (
	diskFull = 64 << 20
	diskLow  = 512 << 20 // matches docs/examples/alerts.yaml
)

// findDisks reports members that are running out of disk space.
func (e *examination) findDisks() {
	for i := range e.members {
		member := &e.members[i]
		if !member.hasStatus() || member.probe.status.Node.Disk == nil {
			continue
		}
		verdict, free := localdevice.VerdictWarning, member.probe.status.Node.Disk.Free
		if free < diskFull {
			verdict = localdevice.VerdictBroken
		}
		if free < diskLow {
			e.report(verdict, member.Name, "disk",
				fmt.Sprintf("%d MiB are left on the disk of its data folder", free>>20),
				"make room there: once it is full, the node takes part in no change")
		}
	}
}

// findDevices reports a missing DKEK (device key encryption key) and problems with the running members' devices.
// If a member returned no device details, the check falls back to the device's entry in e.bestStatus.
func (e *examination) findDevices() {
	if e.bestStatus == nil {
		return
	}
	rebuilding := slices.Contains(e.bestStatus.Topics, api.TopicRebuild)
	if e.bestStatus.DKEK.State == "none" && len(e.bestStatus.Members) > 0 && !rebuilding {
		e.report(localdevice.VerdictBroken, noNode, "DKEK",
			"the cluster has none yet: it can make no keys; "+hints.OrImportDKEK, "nodectl dkek create")
	}

	for i := range e.members {
		member := &e.members[i]
		if !member.participates() {
			continue
		}
		at := slices.IndexFunc(e.bestStatus.Devices, func(d api.Device) bool { return d.Node == member.ID })
		if member.hasStatus() && member.probe.device != nil {
			e.findLowPINTries(member.Name, *member.probe.device)
			e.findDeviceProblems(member.Name, *member.probe.device)
		} else if at >= 0 {
			e.findDeviceProblems(member.Name, api.DeviceDetails{Device: e.bestStatus.Devices[at]})
		}
	}
}

// findDeviceProblems reports problems with the state and the contents of the named member's device.
func (e *examination) findDeviceProblems(name string, d api.DeviceDetails) {
	if what, fix := e.deviceProblem(name, d); what != "" {
		e.report(localdevice.VerdictBroken, name, "device", what, fix)
	}
	if keyLoading := d.Restored; keyLoading != nil && keyLoading.Failed > 0 {
		e.report(localdevice.VerdictWarning, name, "device",
			fmt.Sprintf("%s could not be loaded or proven, of %d",
				words.Count(keyLoading.Failed, "key version"), keyLoading.Total),
			"the node tries again by itself, and its log says why: journalctl -u keycustodian")
	}
	if quarantined := d.Aside; len(quarantined) > 0 {
		what := words.Count(len(quarantined)+d.MoreAside, "object in it belongs", "objects in it belong") + " to no key"
		if warning := cli.OnlyCopyWarning(name, quarantined, e.bestStatus.Cluster.Incarnation); warning != "" {
			what += "; " + warning
		}
		e.report(localdevice.VerdictWarning, name, "device", what, "nodectl device aside --node "+name)
	}
	if d.UnknownObjects > 0 {
		e.report(localdevice.VerdictUnchecked, name, "device", cli.UnknownObjectsMessage(d.UnknownObjects), "")
	}
}

// deviceProblem returns why a device cannot be used and how to fix that. Both results are empty if the device works
// or another check reports the problem.
//
// A fix that must be run on the node's own machine uses atSocket, the nodectl command line for the local socket.
// unlessProvisioning advises the user to check any provisioning ceremony in progress before replacing the device.
func (e *examination) deviceProblem(name string, d api.DeviceDetails) (what, fix string) {
	device, why := fmt.Sprintf("%s %s", d.Kind, d.Serial), ""
	if d.Serial == "" { // the node has not found its device since it started
		device = "its device"
	}
	if d.Why != "" {
		why = ": " + d.Why
	}
	replace := "nodectl device replace --node " + name + ` --reason "new device"`
	hasOtherDKEK := d.KCV != "" && d.KCV != e.bestStatus.DKEK.KCV

	switch {
	case d.State == "gone" && causes.FromDevice(d) == api.CauseDeviceStorage:
		return device + " cannot be used" + why,
			"make its storage writable again, then the node goes on by itself; see on that node nodectl device doctor"
	case d.State == "gone" && causes.FromDevice(d) == api.CauseDeviceInUse:
		return device + " cannot be used" + why,
			"end the other program that uses it, then the node goes on by itself; see on that node nodectl device doctor"
	case d.State == "gone":
		return device + " is gone" + why,
			"put it back, or see on that node nodectl device doctor; where it is dead, put in a blank one, then " +
				replace
	case d.State == "locked":
		return device + " is locked" + why, "on that node: " + atSocket + "device enter pin"
	case e.bestStatus.DKEK.KCV == "": // there is no DKEK yet, which nodectl dkek create fixes
		return "", ""
	case d.State == "blank":
		return device + " (blank) does not hold the DKEK", e.unlessProvisioning(replace)
	case d.State == api.DeviceFormer && d.Why == "": // still has the DKEK from before a rekey; see findNodeWarnings
		return "", ""
	case d.State != "ready" || hasOtherDKEK:
		what = fmt.Sprintf("%s (%s) does not hold the DKEK", device, d.State)
		if hasOtherDKEK {
			what = device + " holds another DKEK than the cluster's"
		}
		return what, e.unlessProvisioning(
			"put back the device that belongs to this node; or, if nothing in this one is needed: " +
				replace + ", which wipes it")
	case d.Why != "":
		return device + " cannot be used" + why, "what it says; nodectl device info --node " + name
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

// findShareShortage adds a finding if a blank device could not be provisioned from the available shares, or if the
// cluster cannot tolerate the loss of another node.
func (e *examination) findShareShortage() {
	if e.bestStatus == nil || (!e.bestStatus.DKEK.Proven && e.bestStatus.DKEK.Unproven == 0) {
		return // neither a proven nor a staged sharing is known
	}
	provisioning := e.bestStatus.Restore      // whether a blank device could be provisioned now
	keyRecovery := e.bestStatus.DKEK.Recovery // how the keys could be recovered now; nil from older nodes
	switch missing := provisioning.Needed - len(provisioning.Holders); {
	case slices.Contains(e.bestStatus.Topics, api.TopicLost): // findLostShares has reported the shortage
	case missing > 0:
		caveat := ""
		if !e.bestStatus.Quorum { // other nodes may know of more holders
			caveat = ", as far as " + e.bestStatus.Node.Name + " can tell"
		}
		fix := "bring back the nodes that are missing, and lose no device until then; " +
			"for shares that cannot be read nodectl dkek reshare, once enough others are there"
		if keyRecovery != nil && e.bestStatus.Quorum { // the advised steps need a quorum
			fix = keyRecovery.Advice
		}
		e.report(localdevice.VerdictBroken, noNode, "shares",
			fmt.Sprintf("no blank device could be filled now%s: %s. %d more must come back",
				caveat, provisioning.Why, missing), fix)
	case e.bestStatus.Quorum && keyRecovery != nil && keyRecovery.Way != api.ByShares:
		// Enough holders are listed, but the node reports that recovery needs more than the reachable holders' shares.
		e.report(localdevice.VerdictBroken, noNode, "shares", "no blank device could be filled now: "+provisioning.Why,
			keyRecovery.Advice)
	case e.bestStatus.Quorum:
		if !provisioning.Possible {
			e.report(localdevice.VerdictBroken, noNode, "shares",
				"no blank device could be filled now: "+provisioning.Why, "mend what is above")
		}
		e.findLostFaultTolerance()
	}
}

// findLostFaultTolerance warns if the loss of one more node would leave no quorum or too few shares. It ignores
// clusters of fewer than three members, which are not expected to tolerate a loss. e.bestStatus must not be nil.
func (e *examination) findLostFaultTolerance() {
	provisioning, canLose := e.bestStatus.Restore, e.bestStatus.CanLose
	if canLose.Nodes > 0 || len(e.members) < 3 {
		return
	}
	why := "with one voter less there is no quorum"
	if canLose.Shares == 0 {
		holders := words.Count(len(provisioning.Holders), "holder of a share is", "holders of shares are")
		why = fmt.Sprintf("%s there, and %d are needed", holders, provisioning.Needed)
	}
	fix := "bring back or replace those that are missing"
	if replaced := e.memberNames(func(p *memberInfo) bool { return p.ReplacedBy != "" }); len(replaced) > 0 {
		fix = "first remove those that were replaced: " + strings.Join(replaced, ", ")
	}
	e.report(localdevice.VerdictWarning, noNode, "margin", "no further node may be lost: "+why, fix)
}

// findVersions reports the members that prevent the cluster from moving to the next command version.
func (e *examination) findVersions() {
	if e.bestStatus == nil {
		return
	}
	// ReadsTo is the highest command version that a member supports.
	supportsNext := func(m api.Member) bool { return m.ReadsTo > e.bestStatus.CommandVersion }
	upgradeStarted := slices.ContainsFunc(e.bestStatus.Members, supportsNext)
	for _, m := range e.bestStatus.Members {
		if upgradeStarted && !supportsNext(m) && m.ReplacedBy == "" {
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
	e.relayWarnings(e.bestStatus, noNode, map[api.Topic]localdevice.Verdict{api.TopicLost: localdevice.VerdictBroken})
}

// findNodeWarnings relays warnings that the other checks do not cover. Warnings about the whole cluster come from
// e.bestStatus, and those about a single node come from each member's own status.
func (e *examination) findNodeWarnings() {
	e.relayWarnings(e.bestStatus, noNode, map[api.Topic]localdevice.Verdict{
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
		if member := &e.members[i]; member.hasStatus() {
			e.relayWarnings(member.probe.status, member.Name, map[api.Topic]localdevice.Verdict{
				api.TopicRecord: localdevice.VerdictBroken, api.TopicAudit: localdevice.VerdictBroken,
				api.TopicCertificate: localdevice.VerdictWarning, api.TopicLogin: localdevice.VerdictWarning,
			})
			// Refused logins are not warnings, because it is unknown who attempted them.
			for _, line := range member.probe.status.RefusedLogins {
				e.report(localdevice.VerdictUnchecked, member.Name, string(api.TopicLogin), line, "")
			}
		}
	}
}

// relayWarnings turns a node's warnings into findings. Each warning has a topic, a machine-readable category at the
// same index of status.Topics. The topics argument selects the warnings to relay, and specifies their verdicts.
// Most warnings contain their own advice, so only a few get a separate fix. status may be nil.
func (e *examination) relayWarnings(status *api.Status, node string, topics map[api.Topic]localdevice.Verdict) {
	if status == nil || len(status.Topics) != len(status.Warnings) {
		return
	}
	for i, text := range status.Warnings {
		topic := status.Topics[i]
		verdict, ok := topics[topic]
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
		e.report(verdict, node, string(topic), text, fix)
	}
}
