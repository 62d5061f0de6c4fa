package clustercmd

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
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
		verdict, free := devicecmd.VerdictWarning, member.probe.status.Node.Disk.Free
		if free < diskFull {
			verdict = devicecmd.VerdictBroken
		}
		if free < diskLow {
			e.report(verdict, member.Name, "disk",
				fmt.Sprintf("%d MiB are left on the disk that holds the node's data directory", free>>20),
				"free some space, because a node with a full disk cannot store changes")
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
		e.report(devicecmd.VerdictBroken, noNode, "DKEK",
			"the cluster has no DKEK yet, so it cannot create keys", hints.For(cause.NoDKEK))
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
		e.report(devicecmd.VerdictBroken, name, "device", what, fix)
	}
	if keyLoading := d.Restored; keyLoading != nil && keyLoading.Failed > 0 {
		e.report(devicecmd.VerdictWarning, name, "device",
			fmt.Sprintf("%s could not be loaded into the device or verified, out of %d",
				words.Count(keyLoading.Failed, "key version"), keyLoading.Total),
			"the node retries automatically, and logs the cause: journalctl -u keycustodian. "+
				"After three failed writes, it waits an hour or more, unless you unplug the device for 15 seconds")
	}
	if quarantined := d.Aside; len(quarantined) > 0 {
		what := words.Count(len(quarantined)+d.MoreAside, "quarantined object belongs", "quarantined objects belong") +
			" to no key"
		if warning := cli.OnlyCopyWarning(name, quarantined); warning != "" {
			what += "; " + warning
		}
		e.report(devicecmd.VerdictWarning, name, "device", what, "nodectl device quarantine --node "+name)
	}
	if d.UnknownObjects > 0 {
		e.report(devicecmd.VerdictUnchecked, name, "device", cli.UnknownObjectsMessage(d.UnknownObjects), "")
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
	case d.State == "gone" && d.Cause == api.CauseDeviceStorage:
		return device + " cannot be used" + why,
			"make its storage writable again, and the node resumes automatically; " +
				"for details, run nodectl device doctor on that node"
	case d.State == "gone" && d.Cause == api.CauseDeviceInUse:
		return device + " cannot be used" + why,
			"stop the other program that uses the device, and the node resumes automatically; " +
				"for details, run nodectl device doctor on that node"
	case d.State == "gone":
		return device + " is gone" + why,
			"reconnect the device, or run nodectl device doctor on that node; " +
				"if the device is dead, prepare a blank one (docs/repair/repair-device.md), then run " + replace
	case d.State == "locked":
		return device + " is locked" + why, "on that node: " + atSocket + "device enter pin"
	case e.bestStatus.DKEK.KCV == "": // there is no DKEK yet, which another finding reports
		return "", ""
	case d.State == "blank":
		return device + " (blank) does not hold the DKEK", e.unlessProvisioning(replace)
	case d.State == api.DeviceFormer && d.Why == "": // still has the DKEK from before a rekey; see findNodeWarnings
		return "", ""
	case d.State != "ready" || hasOtherDKEK:
		what = fmt.Sprintf("%s (%s) does not hold the DKEK", device, d.State)
		if hasOtherDKEK {
			what = device + " holds a DKEK that is not the cluster's"
		}
		return what, e.unlessProvisioning(
			"put back the device that belongs to this node. Only if nothing in the present device is needed, run " +
				replace + ", which wipes it")
	case d.Why != "":
		return device + " cannot be used" + why,
			"correct that problem; for details, run nodectl device info --node " + name
	}
	return "", ""
}

// findLowPINTries checks the remaining PIN and SO-PIN tries with the thresholds of nodectl device doctor. A negative
// count is unknown. A blocked SO-PIN is only a warning here, because the device's keys still work.
func (e *examination) findLowPINTries(name string, d api.DeviceDetails) {
	if d.State == "blank" { // a blank device has no PINs yet
		return
	}
	s := devicecmd.DeviceSummary{UserTries: d.UserTries, SOTries: d.SOTries}
	if f := s.CheckPINTries(); s.UserTries >= 0 && f.Verdict != devicecmd.VerdictOK {
		fix := "make sure of the correct PIN before you try again; then, on that node: " + atSocket + "device enter pin"
		if f.Verdict == devicecmd.VerdictBroken {
			fix = "on that node: " + atSocket + "device pin unblock"
		}
		e.report(f.Verdict, name, f.Check, f.What, fix)
	}
	if f := s.CheckSOPINTries(); s.SOTries >= 0 && f.Verdict != devicecmd.VerdictOK {
		if f.Verdict == devicecmd.VerdictBroken {
			f.Fix = "plan to replace the device: " +
				"its keys still work, but if its PIN is ever blocked, it cannot be unblocked"
		}
		e.report(devicecmd.VerdictWarning, name, f.Check, f.What, f.Fix)
	}
}

// findShareShortage adds a finding if a blank device could not be provisioned from the available shares, or if the
// cluster cannot tolerate the loss of another node.
func (e *examination) findShareShortage() {
	if e.bestStatus == nil || (!e.bestStatus.DKEK.Proven && e.bestStatus.DKEK.Unproven == 0) {
		return // neither a proven nor a staged sharing is known
	}
	provisioning := e.bestStatus.Restore      // whether a blank device could be provisioned now
	keyRecovery := e.bestStatus.DKEK.Recovery // how the keys could be recovered now; may be nil
	switch missing := provisioning.Needed - len(provisioning.Holders); {
	case slices.Contains(e.bestStatus.Topics, api.TopicLost): // findLostShares has reported the shortage
	case missing > 0:
		caveat := ""
		if !e.bestStatus.Quorum { // other nodes may know of more holders
			caveat = ", as far as " + e.bestStatus.Node.Name + " can tell"
		}
		fix := "bring back the missing nodes. Until then, do not wipe or remove any device. " +
			"Once enough shares are available, replace any unreadable shares with nodectl cluster change --reshare"
		if keyRecovery != nil && e.bestStatus.Quorum { // the advised steps need a quorum
			fix = keyRecovery.Advice
		}
		e.report(devicecmd.VerdictBroken, noNode, "shares",
			fmt.Sprintf("no device could be replaced now%s: %s. %d more must come back",
				caveat, provisioning.Why, missing), fix)
	case e.bestStatus.Quorum && keyRecovery != nil && keyRecovery.Way != api.ByShares:
		// Enough holders are listed, but the node reports that recovery needs more than the reachable holders' shares.
		e.report(devicecmd.VerdictBroken, noNode, "shares", "no device could be replaced now: "+provisioning.Why,
			keyRecovery.Advice)
	case e.bestStatus.Quorum:
		if !provisioning.Possible {
			e.report(devicecmd.VerdictBroken, noNode, "shares",
				"no device could be replaced now: "+provisioning.Why, "fix the problems listed above")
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
	why := "losing another voter would leave no quorum"
	if canLose.Shares == 0 {
		holders := words.Count(len(provisioning.Holders), "DKEK share is", "DKEK shares are")
		why = fmt.Sprintf("%s available, and %d are needed", holders, provisioning.Needed)
	}
	fix := "bring back or replace the missing nodes"
	hasLostShare := func(p *memberInfo) bool { return p.Share != nil && !p.Share.OK }
	allRespond := !slices.ContainsFunc(e.members, func(p memberInfo) bool { return !p.hasStatus() })
	if lost := e.memberNames(hasLostShare); len(lost) > 0 && allRespond {
		fix = "replace the unusable share of " + strings.Join(lost, ", ") + ": nodectl cluster change --reshare"
	} else if allRespond {
		fix = safety.MarginAdvice(e.bestStatus)
	}
	if replaced := e.memberNames(func(p *memberInfo) bool { return p.ReplacedBy != "" }); len(replaced) > 0 {
		fix = "first remove the members that were replaced: " + strings.Join(replaced, ", ") +
			" (nodectl cluster remove)"
	}
	e.report(devicecmd.VerdictWarning, noNode, "margin",
		"the cluster cannot tolerate the loss of another node: "+why, fix)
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
			e.report(devicecmd.VerdictWarning, m.Name, "version",
				fmt.Sprintf("the node supports command versions up to %d only, which blocks the cluster's upgrade (%s)",
					m.ReadsTo, cmp.Or(m.Version, "its release is unknown")),
				outdatedMemberFix(m.Name))
		}
	}
}

// outdatedMemberFix returns the remedy for a member that prevents the cluster's command version from rising.
func outdatedMemberFix(name string) string {
	return "upgrade and start the node; only if it is lost for good: nodectl cluster remove " + name
}

// findLostShares relays the most serious warning: too few shares remain to reconstruct the DKEK.
func (e *examination) findLostShares() {
	e.relayWarnings(e.bestStatus, noNode, map[api.Topic]devicecmd.Verdict{api.TopicLost: devicecmd.VerdictBroken})
}

// findNodeWarnings relays warnings that the other checks do not cover. Warnings about the whole cluster come from
// e.bestStatus, and those about a single node come from each member's own status.
func (e *examination) findNodeWarnings() {
	e.relayWarnings(e.bestStatus, noNode, map[api.Topic]devicecmd.Verdict{
		api.TopicShared:          devicecmd.VerdictBroken,
		api.TopicClock:           devicecmd.VerdictBroken,
		api.TopicWeakKeys:        devicecmd.VerdictBroken,
		api.TopicDisk:            devicecmd.VerdictWarning,
		api.TopicCeremony:        devicecmd.VerdictBroken,
		api.TopicReshare:         devicecmd.VerdictWarning,
		api.TopicDrill:           devicecmd.VerdictWarning,
		api.TopicDrillDue:        devicecmd.VerdictWarning,
		api.TopicCopies:          devicecmd.VerdictWarning,
		api.TopicBackup:          devicecmd.VerdictWarning,
		api.TopicRule:            devicecmd.VerdictBroken,
		api.TopicWeakness:        devicecmd.VerdictWarning,
		api.TopicEscrow:          devicecmd.VerdictWarning,
		api.TopicDeletedInUse:    devicecmd.VerdictWarning,
		api.TopicDeletedByClient: devicecmd.VerdictWarning,
		api.TopicFormerOperator:  devicecmd.VerdictWarning,
		api.TopicFormerDevice:    devicecmd.VerdictWarning,
		api.TopicKeyCertificate:  devicecmd.VerdictWarning,
		api.TopicRotation:        devicecmd.VerdictWarning,
		api.TopicClientEnd:       devicecmd.VerdictWarning,
		api.TopicKeyClients:      devicecmd.VerdictWarning,
		api.TopicRekey:           devicecmd.VerdictWarning,
		api.TopicSnapshot:        devicecmd.VerdictWarning,
		api.TopicLimit:           devicecmd.VerdictWarning,
		api.TopicRebuild:         devicecmd.VerdictBroken,
	})

	for i := range e.members {
		if member := &e.members[i]; member.hasStatus() {
			e.relayWarnings(member.probe.status, member.Name, map[api.Topic]devicecmd.Verdict{
				api.TopicRecord: devicecmd.VerdictBroken, api.TopicAudit: devicecmd.VerdictBroken,
				api.TopicCertificate: devicecmd.VerdictWarning, api.TopicLogin: devicecmd.VerdictWarning,
			})
			// Refused logins are not warnings, because it is unknown who attempted them.
			for _, line := range member.probe.status.RefusedLogins {
				e.report(devicecmd.VerdictUnchecked, member.Name, string(api.TopicLogin), line, "")
			}
		}
	}
}

// relayWarnings turns a node's warnings into findings. Each warning has a topic, a machine-readable category at the
// same index of status.Topics. The topics argument selects the warnings to relay, and specifies their verdicts.
// It skips the warnings that the node has from other members, which report them themselves. status may be nil.
func (e *examination) relayWarnings(status *api.Status, node string, topics map[api.Topic]devicecmd.Verdict) {
	if status == nil || len(status.Topics) != len(status.Warnings) {
		return
	}
	for i, text := range status.Warnings {
		topic := status.Topics[i]
		if verdict, ok := topics[topic]; ok && status.WarningMembers[text] == "" {
			e.report(verdict, node, string(topic), text, warningFix(status, topic, text))
			e.causes[len(e.causes)-1].warningCause = status.WarningCauses[text]
		}
	}
}

// sealSecretFix returns the remedy for a weakness of the seal secret, and "" for other warnings. JSON omits it.
func sealSecretFix(cause api.Cause) string {
	if cause != api.CauseSealSecretWeak {
		return ""
	}
	return "store and back up the seal secret as described in docs/tasks/seal-secret.md"
}

// warningFix returns the remedy for one of the warnings in status. It returns "" for most warnings, because they
// contain their own advice.
func warningFix(status *api.Status, topic api.Topic, text string) string {
	if way := status.DKEK.Recovery; topic == api.TopicLost && way != nil && way.Way == api.ByReshare {
		return hints.For(cause.SharesOnlyInEscrow)
	}
	switch status.WarningCauses[text] {
	case api.CauseBackupFails:
		return "let the node write to its backup-dir; under systemd the unit needs ReadWritePaths= for it"
	case api.CauseSinkFails:
		return "make the audit sink writable or reachable again; the node then sends the missing records automatically"
	case api.CauseJWKSFails:
		return "check that node's jwks-hosts and jwks-ca (read only at start-up), and that it can reach the issuer; " +
			"if the login has the wrong address, correct it with nodectl client set"
	}

	switch topic {
	case api.TopicCertificate:
		return "write the new certificate and its key to the same files; the node reloads them within seconds"
	case api.TopicRecord:
		return "check that node for a crash, a faulty disk, or a data directory that was edited or restored. " +
			"If you find no explanation, treat the node as compromised (docs/repair/stolen.md)"
	// The diagnosis does not relay the warnings on the remaining topics, because it has more precise checks.
	case api.TopicQuorum:
		return "start or reconnect a majority of the nodes; nodectl cluster diagnose shows what each one needs"
	case api.TopicReach, api.TopicSealed, api.TopicUnready, api.TopicDevice, api.TopicRestore:
		if !strings.Contains(text, "nodectl") {
			return "run nodectl cluster diagnose for the cause and the steps to take"
		}
	}
	return ""
}
