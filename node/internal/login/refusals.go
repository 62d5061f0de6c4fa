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
	refusalTTL       = 10 * time.Minute
	maxRefusalsShown = 20 // in a status, and in a minute of the log
)

// refusalLog tells operators why logins fail. Anybody can cause a refusal, so none is a warning, the clients bound
// their number, and those without the issuer's signature never replace those with it.
type refusalLog struct {
	mu          sync.Mutex
	newest      map[refusalKey]refusal
	windowStart time.Time           // when logged began
	logged      map[refusalKey]bool // in that minute
	omitted     int                 // refusals since the last line of the log
}

type refusalKey struct {
	client string // empty for all unknown roles
	signed bool   // by the client's issuer
}

type refusal struct {
	reason string
	at     time.Time
	count  int
}

// add reports whether the refusal is to be logged, and if so how many were omitted before it.
func (r *refusalLog) add(key refusalKey, reason string) (shouldLog bool, omitted int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	if now.Sub(r.windowStart) >= time.Minute {
		r.windowStart, r.logged = now, map[refusalKey]bool{}
		r.expireLocked()
	}
	r.newest[key] = refusal{reason, now, r.newest[key].count + 1}
	if r.logged[key] || len(r.logged) >= maxRefusalsShown {
		r.omitted++
		return false, 0
	}
	r.logged[key] = true
	omitted, r.omitted = r.omitted, 0
	return true, omitted
}

func (r *refusalLog) expireLocked() {
	maps.DeleteFunc(r.newest, func(_ refusalKey, last refusal) bool { return time.Since(last.at) >= refusalTTL })
}

// RecentRefusals describes the logins that this node has lately refused, the newest first.
func (l *Manager) RecentRefusals() (lines []string) {
	r := &l.refusals
	r.mu.Lock()
	defer r.mu.Unlock()
	r.expireLocked()
	all := slices.SortedFunc(maps.Keys(r.newest), func(a, b refusalKey) int {
		return r.newest[b].at.Compare(r.newest[a].at)
	})
	for _, key := range all[:min(len(all), maxRefusalsShown)] {
		last := r.newest[key]
		lines = append(lines, fmt.Sprintf("logins as %s: %d refused, the last at %s: %s",
			cmp.Or(key.client, "an unknown role"), last.count, formatTime(last.at), last.reason))
	}
	return lines
}

// attempt is what a caller has sent, and from where.
type attempt struct{ role, kid, source string }

// recordRefusal keeps a refusal for operators. Nothing that an anonymous caller wrote gets into the status.
func (l *Manager) recordRefusal(a attempt, client *fsm.Client, s Session, err error) {
	key, reason := refusalKey{signed: s.Client != nil}, text.Truncate(api.OneLine(api.Plain(err.Error())), 400)
	if client != nil {
		key.client = client.Name
	}
	if err == errUnverified {
		reason = l.explainUnverified(client, a.kid)
	}
	if due, omitted := l.refusals.add(key, reason); due {
		l.node.Logger().Info("login refused", "role", cmp.Or(key.client, sanitiseForLog(a.role)), "subject", s.Subject,
			"source", a.source, "reason", reason, "kid", sanitiseForLog(a.kid), "omitted", omitted)
	}
}

func (l *Manager) explainUnverified(client *fsm.Client, kid string) string {
	if client == nil {
		return "no login has this name, which is the field role in the node's log"
	}
	set := l.keySetFor(sourceOf(client.Login))
	switch problem := l.keyProblem(client.Login); {
	case problem != "":
		return "no key verifies the JWT, and logins " + problem
	case set == nil:
		return "no pinned key verifies the JWT's signature: if the issuer has a new key, see nodectl client set --help"
	case slices.ContainsFunc(set.state.Load().keys, func(key issuerkeys.Key) bool { return matchesKeyID(key, kid) }):
		return "no key from " + set.address + " verifies the JWT's signature"
	}
	return "no usable key from " + set.address + " has the JWT's kid"
}

var loggablePattern = regexp.MustCompile(`^[\w.:/+=-]{0,64}$`) // every JWT is longer

// sanitiseForLog returns what the log may have of an anonymous caller's text.
func sanitiseForLog(sent string) string {
	if !loggablePattern.MatchString(sent) {
		return secret.Redacted
	}
	return secret.Scrub(sent)
}
