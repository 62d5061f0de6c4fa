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

// silence describes a node that gives no answer here.
type silence struct {
	Seen  string
	means string // the conclusion if no other node reaches it either; may be empty
	Fix   string
}

// The causes for which another key than a member's answers at its address.
const (
	ifRotated    = "if its key was rotated: nodectl cluster refresh"
	elseStranger = "else another host has its address, or it is in another cluster"
)

// ExplainFailure explains, from its error, why the witness gave no status, and what to do about it.
func (w *NodeProbe) ExplainFailure() silence {
	var stranger *client.PinError
	var said *api.Error
	var unnamed *net.DNSError
	var plain tls.RecordHeaderError
	switch {
	case errors.As(w.Err, &stranger):
		return silence{"another key than the members' answers at " + w.Address, "", ifRotated + "; " + elseStranger}
	case errors.As(w.Err, &said):
		return silence{fmt.Sprintf("%s answers with an error: %s", w.Address, api.Plain(said.Message)), "", said.Hint}
	case errors.As(w.Err, &unnamed):
		return silence{fmt.Sprintf("the name %s has no address here", unnamed.Name), "", "check its spelling and the DNS, or give its address with --addr"}
	case errors.Is(w.Err, errImpostor):
		return silence{"a member at " + w.Address + " claims to be another one, but does not have its key", "",
			"treat that machine as compromised, unless keys were rotated: nodectl cluster refresh"}
	case errors.Is(w.Err, errEndless):
		return silence{"the node at " + w.Address + " names more members, devices or ceremonies than a cluster can have", "",
			"treat that machine as compromised"}
	case errors.As(w.Err, &plain), errors.Is(w.Err, http.ErrSchemeMismatch):
		return silence{"a program that is no node answers at " + w.Address, "", "give the node's own port"}
	case errors.Is(w.Err, fs.ErrPermission):
		return silence{"this user may not open " + w.Address, "", cli.SocketHint}
	case errors.Is(w.Err, syscall.ECONNREFUSED), errors.Is(w.Err, fs.ErrNotExist):
		return silence{"nothing listens at " + w.Address, ": it does not run, or waits for its seal secret",
			"on its machine: systemctl status keycustodian; if it waits, " + atSocket + "device enter seal; if its address has changed, ask there with --addr"}
	case cli.IsPeerPortError(w.Err):
		return silence{w.Address + " accepts connections, but answers no client", "", cli.PeerPortHint}
	case w.hurried:
		return silence{w.Address + " did not answer in time", "", "give it a longer --timeout"}
	case w.Connects && !timedOut(w.Err):
		return silence{w.Address + " accepts connections and closes them: it is no node, or a node that is stopping", "",
			"see on its machine what listens there, and what its log says"}
	case w.Connects:
		return silence{w.Address + " accepts connections, but does not answer", ": it stands still",
			"see on its machine what blocks it (a stopped process, a disk that hangs), or systemctl restart keycustodian"}
	}
	return silence{w.Address + " cannot be reached", "", "check that its machine runs, and the network between: cables, routes, firewalls"}
}

func timedOut(err error) bool {
	var late net.Error
	return errors.Is(err, context.DeadlineExceeded) || errors.As(err, &late) && late.Timeout()
}

func connects(address string) bool {
	conn, err := net.DialTimeout("tcp", address, 2*time.Second)
	if err == nil {
		conn.Close()
	}
	return err == nil
}

// silenceOf returns what was seen at the addresses of a member that gives no answer.
func (e *examination) silenceOf(m api.Member) silence {
	if w := e.failureOf(m); w != nil {
		return w.ExplainFailure()
	}
	return silence{"its address is not known", "", "give it with --addr"}
}

// failureOf returns the first failed attempt to ask a member, or nil.
func (e *examination) failureOf(m api.Member) *NodeProbe {
	for _, w := range e.heard {
		if w.Err != nil && (w.ID == m.ID || w.Address == m.APIAddress || w.Address == m.Address) {
			return w
		}
	}
	return nil
}

// findSilent reports the members that give no answer here, and whether other members reach
// them.
func (e *examination) findSilent() {
	for i := range e.members {
		p := &e.members[i]
		if p.ReplacedBy != "" {
			e.findReplaced(p)
			continue
		}
		if p.self != nil {
			if p.self.status == nil {
				e.findTightLipped(p.Name, p.self)
			}
			continue
		}
		what, fix := p.silence.Seen, p.silence.Fix
		if len(p.seen) > 0 {
			if p.State != "" && p.State != api.StateOpen {
				what += "; they call it " + p.State
			}
			e.found(localdevice.VerdictWarning, p.Name, "node", fmt.Sprintf("it runs and answers %s, but not here: %s", strings.Join(p.seen, ", "), what),
				fix+"; or ask from another machine")
			continue
		}
		if what = "it does not answer: " + what; p.down() {
			what = "it is down: " + p.silence.Seen + p.silence.means
		}
		if len(p.not) > 0 {
			what += fmt.Sprintf("; nor does it answer %s%s", strings.Join(p.not, ", "), since(p.mute))
		}
		if w := e.failureOf(p.Member); w != nil && errors.As(w.Err, new(*client.PinError)) { // only here: a member that others reach has its data
			fix = ifRotated + "; " + hints.RejoinEmptiedNode(p.Name, atSocket) + "; " + elseStranger
		} else if e.best != nil && e.best.Restore.Possible && e.best.HostLog == nil {
			fix += "; if its machine is lost: nodectl node replace " + p.Name + " (docs/repair/repair-node.md)" +
				", or without a new one nodectl cluster change --remove " + p.Name
		}
		e.found(localdevice.VerdictBroken, p.Name, "node", what, fix)
	}
}

// findReplaced reports a member whose place another node has taken. It is not to be started again.
func (e *examination) findReplaced(p *subject) {
	fix := "nodectl cluster remove " + p.Name
	if p.takesPart() {
		fix += "; or if it stays, give it a share again: nodectl dkek reshare"
	}
	e.found(localdevice.VerdictWarning, p.Name, "member", "it was replaced by "+p.ReplacedBy+", and is still a member", fix)
}

// findTightLipped reports a node that tells only its health.
func (e *examination) findTightLipped(name string, w *NodeProbe) {
	state := cli.FormatNodeState(w.health.State, w.health.Missing)
	if !w.health.Quorum {
		state += ", and hears from no majority"
	}
	e.found(localdevice.VerdictUnchecked, name, "node", "it tells this caller only that it is "+state, "give an operator's or auditor's key with NODECTL_KEY")
}

// findStrange reports nodes that are not in the cluster, and given addresses at which no member
// answers.
func (e *examination) findStrange() {
	for _, w := range e.outside {
		switch id := w.status.Cluster.ID; {
		case !first(e.outside, w):
		case id == "" && slices.ContainsFunc(e.members, func(p subject) bool {
			return p.Name == w.Name && len(p.not) > 0 && len(p.seen) == 0 && p.self == nil
		}):
			e.found(localdevice.VerdictBroken, w.Name, "cluster", "it is in no cluster, and has the name of a member that does not answer",
				hints.RejoinEmptiedNode(w.Name, atSocket))
		case id == "":
			e.found(localdevice.VerdictBroken, w.Name, "cluster", "it is in no cluster",
				"on that node: "+atSocket+"cluster init to begin one, or cluster join with a token of an existing one")
		default:
			e.found(localdevice.VerdictWarning, w.Name, "cluster", fmt.Sprintf("it is in another cluster, %.32s", id),
				"leave it out of --addr and NODECTL_ADDR, or give the cluster file of that cluster")
		}
	}
	for _, w := range e.heard {
		ofMember := slices.ContainsFunc(e.members, func(p subject) bool { return w.Address == p.Address || w.Address == p.APIAddress })
		if w.ID != "" || w.status != nil || ofMember {
			continue
		}
		if w.health != nil {
			e.findTightLipped(w.Address, w)
			continue
		}
		v := localdevice.VerdictWarning
		if e.best == nil {
			v = localdevice.VerdictBroken
		}
		s := w.ExplainFailure()
		e.found(v, "", "address", s.Seen+s.means, s.Fix)
	}
}
