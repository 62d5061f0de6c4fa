package clustercmd

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file diagnoses the nodes that returned no status or are not in the cluster. e.report records a finding. Its
// arguments are the verdict, the node, the check's name, the problem and the advice. In the advice, atSocket is the
// start of a nodectl command that must be run on the node's own machine.

// probeFailure explains why a probe, which queries a node at one address, obtained no status.
type probeFailure struct {
	Seen string // the observed symptom
	// conclusion is set if the symptom suggests that the node is stopped or hung. It is appended to Seen only if no
	// member reaches the node either.
	conclusion string
	Fix        string // the advice for the user
}

// inconclusive returns a failure whose symptom does not show that the node is down.
func inconclusive(symptom, fix string) probeFailure { return probeFailure{Seen: symptom, Fix: fix} }

// Advice for an address at which the server presents an unknown key.
const (
	ifRotated     = "if its key was rotated: nodectl cluster refresh"
	elseOtherHost = "otherwise another host has taken its address, or the node is in another cluster"
)

// ExplainFailure explains why the probe obtained no status, and what to do about it.
func (probe *NodeProbe) ExplainFailure() probeFailure {
	var apiErr *api.Error
	var dnsErr *net.DNSError
	switch {
	case errors.As(probe.Err, new(*client.PinError)): // the server's key matches no pinned fingerprint
		return inconclusive("a server whose key belongs to no known member responds at "+probe.Address,
			ifRotated+"; "+elseOtherHost)
	case errors.As(probe.Err, &apiErr):
		return inconclusive(fmt.Sprintf("%s responds with an error: %s", probe.Address, api.Plain(apiErr.Message)),
			apiErr.Hint)
	case errors.As(probe.Err, &dnsErr):
		return inconclusive(fmt.Sprintf("the name %s cannot be resolved on this machine", dnsErr.Name),
			"check its spelling and the DNS, or specify the address with --addr")
	case errors.Is(probe.Err, errImpostor):
		return inconclusive("a member at "+probe.Address+" claims to be another one, but does not have its key",
			"if node keys were rotated, run nodectl cluster refresh. Otherwise treat that machine as compromised")
	case errors.Is(probe.Err, errOversizedStatus):
		return inconclusive(
			"the node at "+probe.Address+" reports more members, devices or ceremonies than a cluster can have",
			"treat that machine as compromised: see docs/repair/stolen.md")
	case errors.As(probe.Err, new(tls.RecordHeaderError)), errors.Is(probe.Err, http.ErrSchemeMismatch):
		return inconclusive("a program other than a node responds at "+probe.Address, "specify the node's API port")
	case errors.Is(probe.Err, fs.ErrPermission):
		return inconclusive("you do not have permission to open "+probe.Address, cli.SocketHint)
	case probe.sealedAddress != "":
		return probeFailure{"nothing listens at " + probe.Address + ", but " + probe.sealedAddress + " is open",
			": it appears to be running, and waiting for its seal secret", "on its machine: " + atSocket + "seal enter"}
	case errors.Is(probe.Err, syscall.ECONNREFUSED), errors.Is(probe.Err, fs.ErrNotExist):
		return probeFailure{"nothing listens at " + probe.Address, ": it is stopped, or is waiting for its seal secret",
			"on its machine: systemctl status keycustodian; if the node is sealed, run " + atSocket +
				"seal enter; if its address has changed, specify the new one with --addr"}
	case cli.IsPeerPortError(probe.Err):
		return inconclusive(probe.Address+" accepts connections, but does not serve clients", cli.PeerPortHint)
	case probe.interrupted:
		return inconclusive(probe.Address+" did not respond in time", "retry with a longer --timeout")
	case probe.Connects && !timedOut(probe.Err):
		return inconclusive(
			probe.Address+" accepts connections and closes them: "+
				"it is either another program or a node that is stopping",
			"on that machine, check which program listens on the port, and read its log")
	case probe.Connects:
		return probeFailure{probe.Address + " accepts connections, but does not respond",
			": the process appears to hang",
			"check its machine for a suspended process or a hung disk; " +
				"if you find neither: systemctl restart keycustodian"}
	}
	return inconclusive(probe.Address+" cannot be reached",
		"check that its machine is running, and check the network: cables, routes, firewalls")
}

func timedOut(err error) bool {
	var netErr net.Error
	return errors.Is(err, context.DeadlineExceeded) || (errors.As(err, &netErr) && netErr.Timeout())
}

func canConnect(address string) bool {
	conn, err := net.DialTimeout("tcp", address, 2*time.Second)
	if err == nil {
		conn.Close()
	}
	return err == nil
}

// explainNoResponse explains why the member m did not respond.
func (e *examination) explainNoResponse(m api.Member) probeFailure {
	if probe := e.failedProbe(m); probe != nil {
		return probe.ExplainFailure()
	}
	return inconclusive("its address is not known", "specify the address with --addr")
}

// failedProbe returns the first failed probe of the member m, or nil.
func (e *examination) failedProbe(m api.Member) *NodeProbe {
	for _, probe := range e.probes {
		if probe.Err != nil && (probe.ID == m.ID || probe.Address == m.APIAddress || probe.Address == m.Address) {
			return probe
		}
	}
	return nil
}

// findUnresponsive reports the members that returned no status, and whether other members can reach them. It also
// reports members that have been replaced.
func (e *examination) findUnresponsive() {
	for i := range e.members {
		switch member := &e.members[i]; {
		case member.ReplacedBy != "":
			e.reportReplaced(member)
		case member.probe == nil:
			e.reportNoResponse(member)
		case member.probe.status == nil:
			e.reportHealthOnly(member.Name, member.probe)
		}
	}
}

// reportNoResponse reports a member that did not respond to nodectl. If other members can reach that member, the
// finding is only a warning.
func (e *examination) reportNoResponse(member *memberInfo) {
	what, fix := member.failure.Seen, member.failure.Fix
	if len(member.reachedBy) > 0 {
		if member.State != "" && member.State != api.StateOpen {
			what += "; other members report that it is " + member.State
		}
		e.report(devicecmd.VerdictWarning, member.Name, "node",
			fmt.Sprintf("the node responds to %s, but not to this command: %s", strings.Join(member.reachedBy,
				", "), what),
			fix+"; or run this command on another machine")
		return
	}

	what = "the node does not respond: " + what
	if member.isDown() {
		what = "the node is down: " + member.failure.Seen + member.failure.conclusion
	}
	if len(member.notReachedBy) > 0 {
		what += fmt.Sprintf("; it has not responded to %s%s",
			strings.Join(member.notReachedBy, ", "), forDuration(member.silentSeconds))
	}

	// Replacing the node requires that the cluster can load its DKEK into a new device. Restore.Possible reports that,
	// and bestStatus is the most reliable status that any node returned.
	canProvision := e.bestStatus != nil && e.bestStatus.Restore.Possible
	// A PinError means that the server presented an unknown key. No other member reaches this one, so the node may
	// have lost its data, including its key, and the advice also covers rejoining.
	if probe := e.failedProbe(member.Member); probe != nil && errors.As(probe.Err, new(*client.PinError)) {
		fix = ifRotated + "; " + hints.For(cause.NodeEmptied, member.Name) + "; " + elseOtherHost
	} else if canProvision && e.bestStatus.HostLog == nil { // the nodes have their own Raft log
		fix += "; if its machine is lost: nodectl node replace " + member.Name + " (docs/repair/repair-node.md)" +
			". If you have no new machine for it: nodectl cluster change --remove " + member.Name
	}
	e.report(devicecmd.VerdictBroken, member.Name, "node", what, fix)
}

// reportReplaced reports a member that another node has replaced. Such a member should not be restarted.
func (e *examination) reportReplaced(member *memberInfo) {
	fix := "nodectl cluster remove " + member.Name
	if member.participates() {
		fix += "; or, to keep the node, give it a share again: nodectl cluster change --add " + member.Name
	}
	e.report(devicecmd.VerdictWarning, member.Name, "member",
		"the node was replaced by "+member.ReplacedBy+", and is still a member", fix)
}

// reportHealthOnly reports a node that returned only its health, which any caller may read, and no status.
func (e *examination) reportHealthOnly(name string, probe *NodeProbe) {
	state := cli.FormatNodeState(probe.health.State, probe.health.Missing)
	if !probe.health.Quorum {
		state += ", and has no quorum"
	}
	e.report(devicecmd.VerdictUnchecked, name, "node",
		"without an authorised key, the node reports only that it is "+state,
		"set NODECTL_KEY to an operator's or auditor's key")
}

// findNonMembers reports nodes that are not in the cluster, and addresses from --addr that returned no status and
// belong to no known member.
func (e *examination) findNonMembers() {
	for _, probe := range e.outsiders {
		// A member that lost its data restarts under the same name, but in no cluster.
		isMissingNamesake := func(m memberInfo) bool {
			unreachable := len(m.notReachedBy) > 0 && len(m.reachedBy) == 0 && m.probe == nil
			return m.Name == probe.Name && unreachable
		}
		switch id := probe.status.Cluster.ID; {
		case !isFirstProbe(e.outsiders, probe): // already reported at another address
		case id == "" && slices.ContainsFunc(e.members, isMissingNamesake):
			e.report(devicecmd.VerdictBroken, probe.Name, "cluster",
				"the node is in no cluster, and has the name of a member that does not respond",
				hints.For(cause.NodeEmptied, probe.Name))
		case id == "":
			e.report(devicecmd.VerdictBroken, probe.Name, "cluster", "the node is in no cluster",
				"to create a cluster, see nodectl cluster setup --help; to add the node to one, "+hints.For(cause.NotJoined))
		default:
			e.report(devicecmd.VerdictWarning, probe.Name, "cluster",
				fmt.Sprintf("the node is in another cluster, %.32s", id),
				"leave it out of --addr and NODECTL_ADDR, or specify that cluster's cluster file")
		}
	}

	// Report the remaining addresses, at which no node could be identified.
	for _, probe := range e.probes {
		ofMember := slices.ContainsFunc(e.members,
			func(p memberInfo) bool { return probe.Address == p.Address || probe.Address == p.APIAddress })
		if probe.ID != "" || probe.status != nil || ofMember {
			continue
		}
		if probe.health != nil {
			e.reportHealthOnly(probe.Address, probe)
			continue
		}
		verdict := devicecmd.VerdictWarning
		if e.bestStatus == nil {
			verdict = devicecmd.VerdictBroken
		}
		failure := probe.ExplainFailure()
		e.report(verdict, noNode, "address", failure.Seen+failure.conclusion, failure.Fix)
	}
}
