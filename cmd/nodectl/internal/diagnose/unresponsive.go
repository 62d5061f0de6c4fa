package diagnose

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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// probeFailure explains why a node returned no status.
type probeFailure struct {
	Seen       string // the observed symptom
	conclusion string // appended to Seen if no member reaches the node either; empty if the symptom is inconclusive
	Fix        string
}

// Advice for an address at which the server presents an unknown key.
const (
	ifRotated     = "if its key was rotated: nodectl cluster refresh"
	elseOtherHost = "else another host has its address, or it is in another cluster"
)

// ExplainFailure explains why the probe obtained no status, and what to do about it.
func (w *NodeProbe) ExplainFailure() probeFailure {
	var pinErr *client.PinError
	var apiErr *api.Error
	var dnsErr *net.DNSError
	var notTLSErr tls.RecordHeaderError
	switch {
	case errors.As(w.Err, &pinErr):
		return probeFailure{"another key than the members' answers at " + w.Address, "",
			ifRotated + "; " + elseOtherHost}
	case errors.As(w.Err, &apiErr):
		return probeFailure{fmt.Sprintf("%s answers with an error: %s", w.Address, api.Plain(apiErr.Message)), "",
			apiErr.Hint}
	case errors.As(w.Err, &dnsErr):
		return probeFailure{fmt.Sprintf("the name %s has no address here", dnsErr.Name), "",
			"check its spelling and the DNS, or give its address with --addr"}
	case errors.Is(w.Err, errImpostor):
		return probeFailure{"a member at " + w.Address + " claims to be another one, but does not have its key", "",
			"treat that machine as compromised, unless keys were rotated: nodectl cluster refresh"}
	case errors.Is(w.Err, errOversizedStatus):
		return probeFailure{"the node at " + w.Address +
			" names more members, devices or ceremonies than a cluster can have", "",
			"treat that machine as compromised"}
	case errors.As(w.Err, &notTLSErr), errors.Is(w.Err, http.ErrSchemeMismatch):
		return probeFailure{"a program that is no node answers at " + w.Address, "", "give the node's own port"}
	case errors.Is(w.Err, fs.ErrPermission):
		return probeFailure{"this user may not open " + w.Address, "", cli.SocketHint}
	case errors.Is(w.Err, syscall.ECONNREFUSED), errors.Is(w.Err, fs.ErrNotExist):
		return probeFailure{"nothing listens at " + w.Address, ": it does not run, or waits for its seal secret",
			"on its machine: systemctl status keycustodian; if it waits, " + atSocket +
				"device enter seal; if its address has changed, ask there with --addr"}
	case cli.IsPeerPortError(w.Err):
		return probeFailure{w.Address + " accepts connections, but answers no client", "", cli.PeerPortHint}
	case w.interrupted:
		return probeFailure{w.Address + " did not answer in time", "", "give it a longer --timeout"}
	case w.Connects && !timedOut(w.Err):
		return probeFailure{w.Address +
			" accepts connections and closes them: it is no node, or a node that is stopping", "",
			"see on its machine what listens there, and what its log says"}
	case w.Connects:
		return probeFailure{w.Address + " accepts connections, but does not answer", ": it stands still",
			"see on its machine what blocks it (a stopped process, a disk that hangs), or systemctl restart keycustodian"}
	}
	return probeFailure{w.Address + " cannot be reached", "",
		"check that its machine runs, and the network between: cables, routes, firewalls"}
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
	if w := e.failedProbe(m); w != nil {
		return w.ExplainFailure()
	}
	return probeFailure{"its address is not known", "", "give it with --addr"}
}

// failedProbe returns the first failed probe of the member m, or nil.
func (e *examination) failedProbe(m api.Member) *NodeProbe {
	for _, w := range e.probes {
		if w.Err != nil && (w.ID == m.ID || w.Address == m.APIAddress || w.Address == m.Address) {
			return w
		}
	}
	return nil
}

// findUnresponsive reports the members that returned no status, and whether other members can reach them. It also
// reports members that have been replaced.
func (e *examination) findUnresponsive() {
	for i := range e.members {
		p := &e.members[i]
		if p.ReplacedBy != "" {
			e.reportReplaced(p)
			continue
		}
		if p.probe != nil {
			if p.probe.status == nil {
				e.reportHealthOnly(p.Name, p.probe)
			}
			continue
		}

		what, fix := p.failure.Seen, p.failure.Fix
		if len(p.reachedBy) > 0 {
			if p.State != "" && p.State != api.StateOpen {
				what += "; they call it " + p.State
			}
			e.report(localdevice.VerdictWarning, p.Name, "node",
				fmt.Sprintf("it runs and answers %s, but not here: %s", strings.Join(p.reachedBy, ", "), what),
				fix+"; or ask from another machine")
			continue
		}

		what = "it does not answer: " + what
		if p.isDown() {
			what = "it is down: " + p.failure.Seen + p.failure.conclusion
		}
		if len(p.notReachedBy) > 0 {
			what += fmt.Sprintf("; nor does it answer %s%s",
				strings.Join(p.notReachedBy, ", "), forDuration(p.silentSeconds))
		}
		// An unknown key may mean that the node lost its data. That advice is given only here, because a member
		// that others can reach still has its data.
		if w := e.failedProbe(p.Member); w != nil && errors.As(w.Err, new(*client.PinError)) {
			fix = ifRotated + "; " + hints.RejoinEmptiedNode(p.Name, atSocket) + "; " + elseOtherHost
		} else if e.best != nil && e.best.Restore.Possible && e.best.HostLog == nil {
			fix += "; if its machine is lost: nodectl node replace " + p.Name + " (docs/repair/repair-node.md)" +
				", or without a new one nodectl cluster change --remove " + p.Name
		}
		e.report(localdevice.VerdictBroken, p.Name, "node", what, fix)
	}
}

// reportReplaced reports a member that another node has replaced. Such a member should not be restarted.
func (e *examination) reportReplaced(p *memberInfo) {
	fix := "nodectl cluster remove " + p.Name
	if p.participates() {
		fix += "; or if it stays, give it a share again: nodectl dkek reshare"
	}
	e.report(localdevice.VerdictWarning, p.Name, "member",
		"it was replaced by "+p.ReplacedBy+", and is still a member", fix)
}

// reportHealthOnly reports a node that returned its health but no status.
func (e *examination) reportHealthOnly(name string, w *NodeProbe) {
	state := cli.FormatNodeState(w.health.State, w.health.Missing)
	if !w.health.Quorum {
		state += ", and hears from no majority"
	}
	e.report(localdevice.VerdictUnchecked, name, "node", "it tells this caller only that it is "+state,
		"give an operator's or auditor's key with NODECTL_KEY")
}

// findNonMembers reports nodes that are not in the cluster, and addresses from --addr that returned no status and
// belong to no known member.
func (e *examination) findNonMembers() {
	for _, w := range e.outsiders {
		switch id := w.status.Cluster.ID; {
		case !isFirstProbe(e.outsiders, w):
		case id == "" && slices.ContainsFunc(e.members, func(p memberInfo) bool {
			return p.Name == w.Name && len(p.notReachedBy) > 0 && len(p.reachedBy) == 0 && p.probe == nil
		}):
			e.report(localdevice.VerdictBroken, w.Name, "cluster",
				"it is in no cluster, and has the name of a member that does not answer",
				hints.RejoinEmptiedNode(w.Name, atSocket))
		case id == "":
			e.report(localdevice.VerdictBroken, w.Name, "cluster", "it is in no cluster",
				"on that node: "+atSocket+"cluster init to begin one, or cluster join with a token of an existing one")
		default:
			e.report(localdevice.VerdictWarning, w.Name, "cluster", fmt.Sprintf("it is in another cluster, %.32s", id),
				"leave it out of --addr and NODECTL_ADDR, or give the cluster file of that cluster")
		}
	}

	for _, w := range e.probes {
		ofMember := slices.ContainsFunc(e.members,
			func(p memberInfo) bool { return w.Address == p.Address || w.Address == p.APIAddress })
		if w.ID != "" || w.status != nil || ofMember {
			continue
		}
		if w.health != nil {
			e.reportHealthOnly(w.Address, w)
			continue
		}
		v := localdevice.VerdictWarning
		if e.best == nil {
			v = localdevice.VerdictBroken
		}
		s := w.ExplainFailure()
		e.report(v, "", "address", s.Seen+s.conclusion, s.Fix)
	}
}
