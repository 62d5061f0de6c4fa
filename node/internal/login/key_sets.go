package login

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/issuerkeys"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file caches the public keys of JWT issuers in memory and on disk, so that logins continue while an issuer is
// unreachable. A role is a client that logs in with a JWT. Its binding (fsm.Client.Login) either contains the issuer's
// keys (pinned keys) or specifies a source: the URL of a key set, or of an OpenID Connect discovery document that
// links to one. A node fetches only from the hosts that its configuration allows.

const (
	minFetchInterval = time.Minute     // the minimum time between two fetches from one source
	refreshAge       = 5 * time.Minute // the age at which a set is refetched, so that revoked keys stop working
	maxSetAge        = 24 * time.Hour  // the age at which a set expires if it cannot be refreshed
	keySetDir        = "jwks"          // the subdirectory of the data directory that caches the sets

	pollInterval  = 10 * time.Second // how often the background loop looks for sets to refresh or delete
	maxFailureLen = 300              // limits setState.failure
	setFileFormat = 1
)

// A keySet caches the JSON Web Key Set of one source. Its state is replaced atomically, so a login whose key is
// cached does not wait for a fetch.
type keySet struct {
	keySource
	state       atomic.Pointer[setState]
	fetchLock   wait.Lock // serialises fetches and guards lastAttempt
	lastAttempt time.Time
}

// A setState is a snapshot of a keySet. It is immutable once it has been stored there.
type setState struct {
	keys      []issuerkeys.Key
	skipped   []string  // why unusable keys were skipped; retained to avoid logging the reasons again
	fetchedAt time.Time // the time of the last successful fetch
	failure   string    // the error of the last refresh, or empty
}

// keysAt returns the keys, or nil if they have expired. They also expire if the clock is set far back.
func (s *setState) keysAt(now time.Time) []issuerkeys.Key {
	if now.Sub(s.fetchedAt).Abs() >= maxSetAge {
		return nil
	}
	return s.keys
}

// setFile is the on-disk form of the last well-formed key set from a source. node/DESIGN.md describes the format.
type setFile struct {
	Format     int    `cbor:"1,keyasint"`
	Fetched    int64  `cbor:"2,keyasint"` // in Unix milliseconds
	Content    []byte `cbor:"3,keyasint"`
	Discovered string `cbor:"4,keyasint,omitempty"` // the set's URL, if it came from a discovery document
}

// keySetFor returns the key set of a source, which it loads from disk on first use. It returns nil if the source
// has no address, or one that this node's configuration does not allow.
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

// readSet loads a cached key set from disk. The result is empty if the file is missing or damaged, or if the keys
// were discovered at a host that is no longer allowed. The next successful fetch replaces the file.
func (l *Manager) readSet(source keySource) *setState {
	content, err := l.node.Files().Read(source.cacheFile())
	if err != nil {
		return &setState{}
	}
	var file setFile
	if err := local.WireDecoder.Unmarshal(content, &file); err != nil || file.Format != setFileFormat {
		return &setState{}
	}
	allowed := !source.usesDiscovery() || l.jwks.allows(file.Discovered)
	keys, _, err := issuerkeys.ParseSet(file.Content)
	if err != nil || !allowed {
		return &setState{}
	}
	return &setState{keys: keys, fetchedAt: time.UnixMilli(file.Fetched)}
}

// refresh fetches a key set, unless a fetch was attempted within minFetchInterval. Cancelling ctx only stops the
// wait for a concurrent fetch. The fetch itself runs under the node's context, so that a caller who starts a login and
// disconnects cannot abort the one attempt that each interval allows.
func (l *Manager) refresh(ctx context.Context, set *keySet) {
	if err := set.fetchLock.Acquire(ctx); err != nil {
		return
	}
	defer set.fetchLock.Release()

	// Round(0) strips the monotonic reading. Keys expire by the wall clock, so a jump of that clock must allow
	// an immediate fetch.
	now := l.node.AgreedTime().Round(0)
	if now.Sub(set.lastAttempt).Abs() < minFetchInterval {
		return
	}
	set.lastAttempt = now
	next := *set.state.Load()
	err := l.fetchInto(&next, set.keySource)
	if err != nil && l.node.Context().Err() == nil { // a fetch that is aborted by shutdown is not a failure
		next.failure = text.Truncate(api.OneLine(err.Error()), maxFailureLen)
		l.node.Logger().Warn("failed to refresh a JWT issuer's keys, will retry",
			"address", set.address, "error", next.failure)
	}
	set.state.Store(&next)
}

// fetchInto fetches a key set, stores it in state and writes it to disk. state retains its old keys if the set
// cannot be fetched or is malformed, but has the new keys if only the write fails.
//
// A well-formed set without usable keys is stored too, because the issuer has withdrawn the old keys. fetchInto then
// returns an error, so that the status reports why logins fail.
func (l *Manager) fetchInto(state *setState, source keySource) error {
	content, discovered, err := l.jwks.fetchSet(l.node.Context(), source)
	if err != nil {
		return err
	}
	// Log the skipped keys even if the set is rejected, since they may be the cause.
	keys, skipped, parseErr := issuerkeys.ParseSet(content)
	for _, reason := range skipped {
		if !slices.Contains(state.skipped, reason) {
			l.node.Logger().Info("ignoring one of a JWT issuer's keys", "address", source.address, "reason", reason)
		}
	}
	state.skipped = skipped
	if parseErr != nil && !errors.Is(parseErr, issuerkeys.ErrUnusableSet) {
		return parseErr
	}

	*state = setState{keys: keys, skipped: skipped, fetchedAt: l.node.AgreedTime()}
	file := setFile{
		Format: setFileFormat, Fetched: state.fetchedAt.UnixMilli(), Content: content, Discovered: discovered,
	}
	encoded, err := local.WireEncoder.Marshal(file)
	if err != nil {
		return err
	}
	if err := l.node.Files().Write(source.cacheFile(), encoded); err != nil {
		return err
	}
	return parseErr
}

// activeRoles returns the login clients that have not expired.
func (l *Manager) activeRoles(view *fsm.View) []*fsm.Client {
	return slices.DeleteFunc(slices.Collect(view.Clients()), func(c *fsm.Client) bool {
		return c.Auth != fsm.AuthLogin || c.Expired(l.node.ExpiryTime(view))
	})
}

// Start starts a background loop that refreshes the key sets of the active roles, even if nobody logs in, and
// deletes the sets that no client refers to.
func (l *Manager) Start() {
	l.node.StartChangeLoop(nil /* only periodically */, pollInterval, func(ctx context.Context) {
		for _, role := range l.activeRoles(l.node.View()) {
			set := l.keySetFor(sourceOf(role.Login))
			if set == nil {
				continue
			}
			if s := set.state.Load(); s.failure != "" || l.node.AgreedTime().Sub(s.fetchedAt).Abs() >= refreshAge {
				l.refresh(ctx, set)
			}
		}
		// Until a quorum has confirmed this node's state, roles may be missing from it.
		if l.node.ConfirmedSinceStart() {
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

// Warnings returns messages about the roles that cannot log in at this node, or will soon be unable to, because
// they name no owner or their issuer's keys are unavailable. Roles with the same problem share a message. The result
// maps each message to its machine-readable cause, which is empty unless keys cannot be fetched from an HTTPS URL.
func (l *Manager) Warnings(view *fsm.View) map[string]api.Cause {
	rolesByProblem := map[string][]string{}
	causeByProblem := map[string]api.Cause{}
	for _, role := range l.activeRoles(view) {
		if err := safety.CheckLoginOwner(role.Login); err != nil {
			problem := "admit nobody: " + err.Error() + ". Remove the client, and add it again with such a claim"
			rolesByProblem[problem] = append(rolesByProblem[problem], role.Name)
		} else if problem := l.keyProblem(role.Login); problem != "" {
			rolesByProblem[problem] = append(rolesByProblem[problem], role.Name)
			if httpsHostPort(sourceOf(role.Login).address) != "" {
				causeByProblem[problem] = api.CauseJWKSFails
			}
		}
	}

	warnings := map[string]api.Cause{}
	for problem, names := range rolesByProblem {
		roles := slices.Min(names)
		if len(names) > 1 {
			roles += fmt.Sprintf(" and %d more", len(names)-1)
		}
		warnings["logins as "+roles+" "+problem] = causeByProblem[problem]
	}
	return warnings
}

// keyProblem describes a problem with a binding's keys, as a phrase that follows "logins as ROLE". It returns ""
// if no problem is known.
func (l *Manager) keyProblem(binding *fsm.LoginBinding) string {
	source := sourceOf(binding)
	set := l.keySetFor(source)
	host := httpsHostPort(source.address) // empty unless the address is an HTTPS URL
	switch {
	case len(pinnedKeys(binding)) > 0:
		return ""
	case host == "":
		return "fail: the client has no usable issuer key or JWKS URL: remove the client and add it again"
	case set == nil:
		return "fail: the setting jwks-hosts does not allow " + host
	}

	state := set.state.Load()
	if state.failure == "" {
		return ""
	}
	outcome := "fail"
	if state.keysAt(l.node.AgreedTime()) != nil {
		outcome = "will fail from " + formatTime(state.fetchedAt.Add(maxSetAge))
	}
	return fmt.Sprintf("%s: cannot refresh the issuer's keys from %s: %s", outcome, set.address, state.failure)
}
