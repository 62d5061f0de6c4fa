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
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/issuerkeys"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const (
	refusalTTL       = 10 * time.Minute
	maxRefusalsShown = 20 // limits the entries in the status, and the log lines per minute
	maxReasonLen     = 400
)

// A refusalLog records recently refused logins, so that operators can see in the node's status why logins fail.
// A caller logs in with a JWT and a role, which names the client that the caller wants to act as.
//
// Anybody can cause a refusal, so refusals raise no warnings. They are grouped by client, which bounds the number of
// entries. JWTs that the client's issuer has signed form a separate group, so that an anonymous caller cannot
// overwrite the reason why a real workload was refused.
type refusalLog struct {
	mu          sync.Mutex
	groups      map[refusalKey]refusal
	windowStart time.Time           // the start of the current one-minute logging window
	logged      map[refusalKey]bool // the keys that have been logged in this window
	omitted     int                 // the number of refusals since the last log line
}

// A refusalKey identifies a group of refusals that are counted together.
type refusalKey struct {
	client string // empty for all unknown roles
	signed bool   // whether the client's issuer signed the JWT
}

// A refusal holds the reason and time of a group's latest refusal, and the size of the group.
type refusal struct {
	reason string
	at     time.Time
	count  int
}

// add records a refusal. It reports whether to log it and, if so, how many were omitted since the last log line.
// In each one-minute window, only the first refusal of a group is logged, for at most maxRefusalsShown groups.
func (r *refusalLog) add(key refusalKey, reason string) (shouldLog bool, omitted int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	if now.Sub(r.windowStart) >= time.Minute {
		r.windowStart, r.logged = now, map[refusalKey]bool{}
		r.expireLocked()
	}
	r.groups[key] = refusal{reason, now, r.groups[key].count + 1}
	if r.logged[key] || len(r.logged) >= maxRefusalsShown {
		r.omitted++
		return false, 0
	}
	r.logged[key] = true
	omitted = r.omitted
	r.omitted = 0
	return true, omitted
}

func (r *refusalLog) expireLocked() {
	maps.DeleteFunc(r.groups, func(_ refusalKey, last refusal) bool { return time.Since(last.at) >= refusalTTL })
}

// RecentRefusals describes the logins that this node has recently refused, newest first.
func (l *Manager) RecentRefusals() (lines []string) {
	r := &l.refusals
	r.mu.Lock()
	defer r.mu.Unlock()
	r.expireLocked()
	all := slices.SortedFunc(maps.Keys(r.groups), func(a, b refusalKey) int {
		return r.groups[b].at.Compare(r.groups[a].at)
	})
	for _, key := range all[:min(len(all), maxRefusalsShown)] {
		last := r.groups[key]
		lines = append(lines, fmt.Sprintf("logins as %s: %d refused, the last at %s: %s",
			cmp.Or(key.client, "an unknown role"), last.count, formatTime(last.at), last.reason))
	}
	return lines
}

// recordRefusal records a refusal for the status, and logs it at a limited rate. No text from an unauthenticated
// caller reaches the status.
func (l *Manager) recordRefusal(login attempt, err error) {
	key := refusalKey{signed: login.verified}
	if login.client != nil {
		key.client = login.client.Name
	}
	reason := text.Truncate(api.OneLine(api.Plain(err.Error())), maxReasonLen)
	if err == errUnverified { // an unknown role or an invalid signature
		reason = l.explainUnverified(login.client, login.keyID)
	}
	shouldLog, omitted := l.refusals.add(key, reason)
	if shouldLog {
		l.node.Logger().Info("login refused", "role", cmp.Or(key.client, sanitiseForLog(login.role)),
			"subject", displaySubject(login.subject), "source", login.source, "reason", reason,
			"kid", sanitiseForLog(login.keyID), "omitted", omitted)
	}
}

// explainUnverified returns, for operators, the specific reason that errUnverified hides from the caller.
// client is nil if the role is unknown. kid is the key ID in the JWT's header.
func (l *Manager) explainUnverified(client *fsm.Client, kid string) string {
	if client == nil {
		return "the requested role does not exist: its name is in the role field of the node's log"
	}
	set := l.keySetFor(sourceOf(client.Login)) // the cache of the keys that are fetched from the client's issuer
	switch problem := l.keyProblem(client.Login); {
	case problem != "": // problem continues the sentence, as in "fail: the setting jwks-hosts does not allow HOST"
		return "no key verifies the JWT, and logins " + problem
	case set == nil: // the issuer's keys are stored with the client, not fetched
		return "none of the login's stored issuer keys verifies the JWT's signature: " + hints.For(cause.IssuerKeysOutdated)
	case slices.ContainsFunc(set.state.Load().keys, func(key issuerkeys.Key) bool { return matchesKeyID(key, kid) }):
		return "no key from " + set.address + " verifies the JWT's signature: " +
			"the JWT was altered, or comes from another issuer"
	}
	return "no usable key from " + set.address + " matches the JWT's key ID (kid): " +
		"check that the JWT comes from this issuer"
}

var loggablePattern = regexp.MustCompile(`^[\w.:/+=-]{0,64}$`) // too short to match a JWT

// sanitiseForLog returns text from an unauthenticated caller in a form that is safe to log. It redacts anything
// but a short word, because the caller may have put a secret into the wrong field.
func sanitiseForLog(sent string) string {
	if !loggablePattern.MatchString(sent) {
		return secret.Redacted
	}
	return secret.Scrub(sent)
}
