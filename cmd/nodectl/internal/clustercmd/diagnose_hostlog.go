package clustercmd

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// These checks concern embedded nodes that use their host program's Raft log (the host log). A custodian is the node
// embedded in one server of that program.
//
// e.bestStatus is the most reliable status that any node returned, and the Topics of a status are the categories of its
// warnings. The arguments of e.report are the verdict, the node, the check's name, the problem and the advice.

// hostRepairPage explains how to continue after the host program was restored from a backup.
const hostRepairPage = "docs/repair/restore.md"

// leaderHasNoCustodian reports whether the host log's leader has no custodian that responds. The cluster then has no
// quorum, even if enough nodes are running.
func (e *examination) leaderHasNoCustodian() bool {
	return e.bestStatus != nil && e.bestStatus.HostLog != nil && slices.Contains(e.bestStatus.Topics, api.TopicLeader)
}

// isRestored reports whether the member's host program was restored from a backup, and its custodian is waiting for
// the operators to restore the cluster.
func (p *memberInfo) isRestored() bool {
	return p.hasStatus() && slices.Contains(p.probe.status.Topics, api.TopicRestored)
}

// findRestored reports the restored members in a single finding, because one remedy repairs all of them.
func (e *examination) findRestored() {
	tooOld := e.memberNames(func(p *memberInfo) bool { return p.hasStatus() && p.probe.status.Node.BackupTooOld })
	if len(tooOld) > 0 {
		e.report(devicecmd.VerdictBroken, noNode, "restored",
			"the host program was restored from a backup from before the custodians had a cluster, as "+
				strings.Join(tooOld, ", ")+
				" noticed: changes are refused",
			hints.For(cause.HostBackupTooOld)+"; see "+hostRepairPage)
	} else if names := e.memberNames((*memberInfo).isRestored); len(names) > 0 {
		e.report(devicecmd.VerdictBroken, noNode, "restored",
			"the host program was restored from a backup, as "+strings.Join(names, ", ")+
				" noticed: changes are refused",
			"the operators run nodectl cluster restore; see "+hostRepairPage)
	}
}

// findHostLog reports members of the host log that have no custodian in this cluster, and a leader whose custodian
// does not respond.
func (e *examination) findHostLog() {
	if e.bestStatus == nil || e.bestStatus.HostLog == nil {
		return
	}
	const leaderAdvice = "use the host program to transfer leadership to another server"
	joinAdvice := "add its node: " + hints.For(cause.NotJoined)
	leader, withoutCustodian := e.bestStatus.HostLog.Leader, e.bestStatus.HostLog.WithoutCustodian
	// A leader that has no custodian at all is reported by the loop below, with different advice.
	if e.leaderHasNoCustodian() && !slices.Contains(withoutCustodian, leader) {
		e.report(devicecmd.VerdictBroken, leader, "leader",
			"this server is the host program's leader, but its custodian does not respond: "+
				"changes and new keys are refused",
			leaderAdvice+"; or bring its custodian back")
	}
	for _, name := range withoutCustodian {
		if name == leader {
			e.report(devicecmd.VerdictBroken, name, "leader",
				"this server is the host program's leader, but has no custodian in this cluster: "+
					"changes and new keys are refused",
				leaderAdvice+"; then "+joinAdvice)
		} else {
			e.report(devicecmd.VerdictWarning, name, "custodian",
				"this server belongs to the host program's Raft cluster, and has no custodian in this cluster: "+
					"if it becomes the leader, changes will be refused",
				joinAdvice)
		}
	}
}
