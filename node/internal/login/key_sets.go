package login

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/issuerkeys"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	minFetchInterval = time.Minute     // between two fetches from one source
	refreshAge       = 5 * time.Minute // at which a set is fetched again, so that withdrawn keys stop working
	maxSetAge        = 24 * time.Hour
	keySetDir        = "jwks"
)

// keySet is the JWK set of one source. A login whose key is known does not wait for a fetch.
type keySet struct {
	keySource
	state       atomic.Pointer[setState]
	fetchLock   wait.Lock // guards asked
	lastAttempt time.Time
}

type setState struct {
	keys    []issuerkeys.Key
	skipped []string // have been logged
	fetched time.Time
	failure string // of the last fetch
}

func (s *setState) keysAt(now time.Time) []issuerkeys.Key {
	if now.Sub(s.fetched).Abs() >= maxSetAge {
		return nil
	}
	return s.keys
}

// setFile is the last good answer from an address. node/DESIGN.md describes it.
type setFile struct {
	Format     int    `cbor:"1,keyasint"`
	Fetched    int64  `cbor:"2,keyasint"`
	Content    []byte `cbor:"3,keyasint"`
	Discovered string `cbor:"4,keyasint,omitempty"`
}

// keySetFor returns the set of a source, or nil if this node does not allow that.
func (l *Manager) keySetFor(source keySource) *keySet {
	if !l.jwks.allows(source.address) {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.sets[source] == nil {
		l.sets[source] = &keySet{keySource: source, fetchLock: wait.NewLock()}
		l.sets[source].state.Store(l.readSet(source))
	}
	return l.sets[source]
}

// readSet treats a damaged file as a missing one: the next fetch replaces it.
func (l *Manager) readSet(source keySource) *setState {
	var file setFile
	content, err := l.node.Files().Read(source.cacheFile())
	if err == nil && local.WireDecoder.Unmarshal(content, &file) == nil && file.Format == 1 {
		allowed := source.issuer == "" || l.jwks.allows(file.Discovered)
		if keys, _, err := issuerkeys.ParseSet(file.Content); err == nil && allowed {
			return &setState{keys: keys, fetched: time.UnixMilli(file.Fetched)}
		}
	}
	return &setState{}
}

// refresh fetches a set, unless that was tried within minFetchInterval. ctx ends only the wait for another fetch: otherwise
// callers who hang up could make every fetch fail.
func (l *Manager) refresh(ctx context.Context, set *keySet) {
	if set.fetchLock.Acquire(ctx) != nil {
		return
	}
	defer set.fetchLock.Release()
	now := l.node.Now().Round(0) // the clock by which keys expire, so that they are fetched at once after it jumps
	if now.Sub(set.lastAttempt).Abs() < minFetchInterval {
		return
	}
	set.lastAttempt = now
	next := *set.state.Load()
	if err := l.fetchInto(&next, set.keySource); err != nil && l.node.Context().Err() == nil {
		next.failure = text.Truncate(api.OneLine(err.Error()), 300)
		l.node.Logger().Warn("an issuer's keys were not refreshed", "address", set.address, "error", next.failure)
	}
	set.state.Store(&next)
}

func (l *Manager) fetchInto(state *setState, source keySource) error {
	content, discovered, err := l.jwks.fetchSet(l.node.Context(), source)
	if err != nil {
		return err
	}
	keys, skipped, err := issuerkeys.ParseSet(content)
	for _, line := range skipped {
		if !slices.Contains(state.skipped, line) {
			l.node.Logger().Info("a key of an issuer is not used", "address", source.address, "reason", line)
		}
	}
	state.skipped = skipped
	if err != nil {
		return err
	}
	*state = setState{keys: keys, skipped: skipped, fetched: l.node.Now()}
	file := setFile{1, state.fetched.UnixMilli(), content, discovered}
	if content, err = local.WireEncoder.Marshal(file); err != nil {
		return err
	}
	return l.node.Files().Write(source.cacheFile(), content)
}

// activeRoles returns the login clients that have not ended.
func (l *Manager) activeRoles(view *fsm.View) []*fsm.Client {
	return slices.DeleteFunc(slices.Collect(view.Clients()), func(c *fsm.Client) bool {
		return c.Auth != fsm.AuthLogin || c.Expired(view.Now(l.node.Now()))
	})
}

// Start keeps the sets of all roles fresh, also without logins, and deletes the other sets.
func (l *Manager) Start() {
	l.node.StartChangeLoop(nil, 10*time.Second, func(ctx context.Context) {
		for _, role := range l.activeRoles(l.node.View()) {
			if set := l.keySetFor(sourceOf(role.Login)); set != nil {
				if s := set.state.Load(); s.failure != "" || l.node.Now().Sub(s.fetched).Abs() >= refreshAge {
					l.refresh(ctx, set)
				}
			}
		}
		if l.node.ConfirmedSinceStart() { // after a start, the state may still lack roles
			l.deleteUnusedSets()
		}
	})
}

func (l *Manager) deleteUnusedSets() {
	l.mu.Lock()
	defer l.mu.Unlock()
	needed := map[string]bool{}
	for client := range l.node.View().Clients() {
		if client.Login != nil {
			needed[sourceOf(client.Login).cacheFile()] = true
		}
	}
	maps.DeleteFunc(l.sets, func(source keySource, _ *keySet) bool { return !needed[source.cacheFile()] })
	names, _ := l.node.Files().List(keySetDir) // after an error, the next round tries again
	for _, name := range names {
		if !needed[name] {
			l.node.Files().Remove(name)
		}
	}
}

// Warnings says which roles cannot log in at this node, now or soon. It maps each line to its cause, if any.
func (l *Manager) Warnings(view *fsm.View) map[string]api.Cause {
	affected, cause, warnings := map[string][]string{}, map[string]api.Cause{}, map[string]api.Cause{}
	for _, role := range l.activeRoles(view) {
		if problem := l.keyProblem(role.Login); problem != "" {
			affected[problem] = append(affected[problem], role.Name)
			if httpsHostPort(sourceOf(role.Login).address) != "" {
				cause[problem] = api.CauseJWKSFails
			}
		}
	}
	for problem, names := range affected {
		who := slices.Min(names)
		if len(names) > 1 {
			who += fmt.Sprintf(" and %d more", len(names)-1)
		}
		warnings["logins as "+who+" "+problem] = cause[problem]
	}
	return warnings
}

func (l *Manager) keyProblem(binding *fsm.LoginBinding) string {
	source := sourceOf(binding)
	set, host := l.keySetFor(source), httpsHostPort(source.address)
	switch {
	case len(pinnedKeys(binding)) > 0:
		return ""
	case host == "":
		return "fail: the client has no usable key or JWKS address: remove it, and add it again"
	case set == nil:
		return "fail: the setting jwks-hosts does not allow " + host
	}
	state, outcome := set.state.Load(), "fail"
	if state.failure == "" {
		return ""
	}
	if state.keysAt(l.node.Now()) != nil {
		outcome = "will fail from " + formatTime(state.fetched.Add(maxSetAge))
	}
	return fmt.Sprintf("%s: the keys from %s were not refreshed: %s", outcome, set.address, state.failure)
}
