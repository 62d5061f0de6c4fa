package vault

import (
	"fmt"
	"maps"
	"time"
)

const (
	// tokenPrefix begins every token that the agent makes. A socket knows by it that a token
	// which is not in the table has ended, and is not one for another server.
	tokenPrefix = "kcv1."
	// longestTTL is the longest that a token with a lifetime lives, or with a period the
	// longest period. It is Vault's default.
	longestTTL = 768 * time.Hour
	// maxTokens is how many tokens the agent's owner may have at a time. Those tokens may
	// together make as many again, so they cannot use up the owner's share.
	maxTokens = 1000
)

// token is what the agent keeps of a token that it made. node/agent/DESIGN.md describes the fields.
type token struct {
	Accessor string `json:"accessor"`
	Parent   string `json:"parent,omitempty"`  // hash of the token that made it; empty if the owner did
	Orphan   bool   `json:"orphan,omitempty"`  // only shown: without Parent no revocation of another token ends it
	Client   string `json:"client,omitempty"`  // Config.Client
	Issuer   string `json:"issuer,omitempty"`  // hash of the permanent token that it comes from; empty for a socket
	Path     string `json:"path"`              // of the request that made it
	Name     string `json:"name"`              // display_name
	NoKeys   bool   `json:"no_keys,omitempty"` // it has only the policy default
	Within   string `json:"within,omitempty"`  // namespace, with its last slash
	Uses     int    `json:"uses,omitempty"`    // that are left; 0 is no limit
	TTL      int64  `json:"ttl,omitempty"`     // at its creation, in seconds
	MaxTTL   int64  `json:"max_ttl,omitempty"` // explicit_max_ttl
	Period   int64  `json:"period,omitempty"`  // in seconds
	CanRenew bool   `json:"can_renew,omitempty"`

	Meta      map[string]string `json:"meta,omitempty"`
	CreatedAt time.Time         `json:"created_at"`
	RenewedAt time.Time         `json:"renewed_at,omitzero"`
	EndsAt    time.Time         `json:"ends_at,omitzero"` // zero is never
}

func seconds(n int64) time.Duration { return time.Duration(n) * time.Second }

func wholeSeconds(d time.Duration) int64 { return int64(d / time.Second) }

// setExpiry lets the token end after the time that is wanted, or after its period if it has one.
// It returns a warning if a maximum ends the token earlier.
func (t *token) setExpiry(now time.Time, ttl time.Duration) (warnings []string) {
	limit := t.CreatedAt.Add(longestTTL)
	if t.Period > 0 {
		ttl, limit = seconds(t.Period), now.Add(longestTTL)
	}
	if explicit := t.CreatedAt.Add(seconds(t.MaxTTL)); t.MaxTTL > 0 && explicit.Before(limit) {
		limit = explicit
	}
	if t.EndsAt = now.Add(ttl); t.EndsAt.After(limit) {
		t.EndsAt = limit
		return []string{fmt.Sprintf("TTL of %s exceeded the effective max_ttl: the token ends after %s", ttl, limit.Sub(now).Round(time.Second))}
	}
	return nil
}

// tokens has tokens by their hashes. A token is valid only while its parent is, so to delete
// one is to revoke all that descend from it.
type tokens map[string]token

// expiry returns when a token ends, by its own lifetime or that of an ancestor, and whether it
// is valid now. The zero time is never.
func (all tokens) expiry(hash string, now time.Time) (end time.Time, valid bool) {
	for range len(all) { // no line of ancestors is longer
		t, found := all[hash]
		if !found {
			break
		}
		if !t.EndsAt.IsZero() && (end.IsZero() || t.EndsAt.Before(end)) {
			end = t.EndsAt
		}
		if hash = t.Parent; hash == "" {
			return end, end.IsZero() || now.Before(end)
		}
	}
	return time.Time{}, false
}

// isInSubtree reports whether a valid token is the ancestor itself, or descends from it.
func (all tokens) isInSubtree(hash, ancestor string) bool {
	for hash != "" && hash != ancestor {
		hash = all[hash].Parent
	}
	return hash == ancestor
}

// prune deletes the tokens that have ended.
func (all tokens) prune(now time.Time) {
	maps.DeleteFunc(all, func(hash string, _ token) bool {
		_, valid := all.expiry(hash, now)
		return !valid
	})
}

// evictIfFull returns an error if no token like t can be added. Programs log in at every start
// and seldom log out, so the oldest login of the same caller is ended first.
func (all tokens) evictIfFull(t token) error {
	count, oldest := 0, ""
	for hash, other := range all {
		if (other.Parent == "") == (t.Parent == "") {
			count++
		}
		sibling := other.Parent == t.Parent && other.Client == t.Client && other.Issuer == t.Issuer
		if sibling && isLogin(other.Path) && (oldest == "" || other.lastRenewal().Before(all[oldest].lastRenewal())) {
			oldest = hash
		}
	}
	if count >= maxTokens && oldest == "" {
		return invalid("there are %d tokens already: revoke some, which auth/token/accessors lists, and give new ones a ttl", maxTokens)
	}
	if count >= maxTokens {
		delete(all, oldest)
	}
	return nil
}

func (t token) lastRenewal() time.Time {
	if t.RenewedAt.IsZero() {
		return t.CreatedAt
	}
	return t.RenewedAt
}
