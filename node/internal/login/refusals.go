package login

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/issuerkeys"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const (
	refusalsKept  = 10 * time.Minute
	refusalsShown = 20 // in a status, and in a minute of the log
)

// refusals tells operators why logins fail. Anybody can cause a refusal, so none is a warning, the clients bound
// their number, and those without the issuer's signature never replace those with it.
type refusals struct {
	mu      sync.Mutex
	newest  map[refused]refusal
	minute  time.Time        // when logged began
	logged  map[refused]bool // in that minute
	omitted int              // refusals since the last line of the log
}

type refused struct {
	client string // empty for all unknown roles
	signed bool   // by the client's issuer
}

type refusal struct {
	reason string
	at     time.Time
	count  int
}

// add reports whether the refusal is to be logged, and if so how many were omitted before it.
func (r *refusals) add(who refused, reason string) (due bool, omitted int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	if now.Sub(r.minute) >= time.Minute {
		r.minute, r.logged = now, map[refused]bool{}
		r.expire()
	}
	r.newest[who] = refusal{reason, now, r.newest[who].count + 1}
	if r.logged[who] || len(r.logged) >= refusalsShown {
		r.omitted++
		return false, 0
	}
	r.logged[who] = true
	omitted, r.omitted = r.omitted, 0
	return true, omitted
}

func (r *refusals) expire() {
	maps.DeleteFunc(r.newest, func(_ refused, last refusal) bool { return time.Since(last.at) >= refusalsKept })
}

// RecentRefusals describes the logins that this node has lately refused, the newest first.
func (l *Manager) RecentRefusals() (lines []string) {
	r := &l.refusals
	r.mu.Lock()
	defer r.mu.Unlock()
	r.expire()
	all := slices.SortedFunc(maps.Keys(r.newest), func(a, b refused) int {
		return r.newest[b].at.Compare(r.newest[a].at)
	})
	for _, who := range all[:min(len(all), refusalsShown)] {
		last := r.newest[who]
		lines = append(lines, fmt.Sprintf("logins as %s: %d refused, the last at %s: %s",
			cmp.Or(who.client, "an unknown role"), last.count, shownTime(last.at), last.reason))
	}
	return lines
}

// attempt is what a caller has sent, and from where.
type attempt struct{ role, kid, source string }

// noteRefusal keeps a refusal for operators. Nothing that an anonymous caller wrote gets into the status.
func (l *Manager) noteRefusal(a attempt, client *fsm.Client, s Session, err error) {
	who, reason := refused{signed: s.Client != nil}, text.Truncate(api.OneLine(api.Plain(err.Error())), 400)
	if client != nil {
		who.client = client.Name
	}
	if err == errUnverified {
		reason = l.whyUnverified(client, a.kid)
	}
	if due, omitted := l.refusals.add(who, reason); due {
		l.node.Logger().Info("login refused", "role", cmp.Or(who.client, shownWord(a.role)), "subject", s.Subject,
			"source", a.source, "reason", reason, "kid", shownWord(a.kid), "omitted", omitted)
	}
}

func (l *Manager) whyUnverified(client *fsm.Client, kid string) string {
	if client == nil {
		return "no login has this name, which is the field role in the node's log"
	}
	set := l.setAt(sourceOf(client.Login))
	switch problem := l.problem(client.Login); {
	case problem != "":
		return "no key verifies the JWT, and logins " + problem
	case set == nil:
		return "no pinned key verifies the JWT's signature: if the issuer has a new key, see nodectl client set --help"
	case slices.ContainsFunc(set.state.Load().keys, func(key issuerkeys.Key) bool { return fits(key, kid) }):
		return "no key from " + set.address + " verifies the JWT's signature"
	}
	return "no usable key from " + set.address + " has the JWT's kid"
}

var word = regexp.MustCompile(`^[\w.:/+=-]{0,64}$`) // every JWT is longer

// shownWord returns what the log may have of an anonymous caller's text.
func shownWord(sent string) string {
	if !word.MatchString(sent) {
		return secret.Redacted
	}
	return secret.Scrub(sent)
}
