package transit

import (
	"fmt"
	"maps"
	"time"
)

// An agent serves Vault's API on a client's machine, and issues its own tokens to local programs. These tokens form a
// tree. Its root is the agent's owner: whoever presents the permanent token ([Config.Token]) or connects through the
// Unix socket. Each token is a child of the caller that created it.

const (
	// tokenPrefix starts every token that the agent issues. On a socket, it distinguishes an expired or revoked token,
	// which is refused, from a token for some other server, which is ignored.
	tokenPrefix = "kcv1."
	// longestTTL caps the total lifetime of an expiring token, or each period of a periodic one. It is Vault's default.
	longestTTL = 768 * time.Hour
	// maxTokens limits the number of the owner's direct children. All other tokens count against a separate limit of
	// the same size, so that they cannot exhaust the owner's quota.
	maxTokens = 1000
)

// token is the stored record of an issued token. It omits the secret value. node/agent/DESIGN.md describes the format.
type token struct {
	Accessor string `json:"accessor"`          // a non-secret identifier
	Parent   string `json:"parent,omitempty"`  // the hash of the parent token; empty for a child of the owner
	Orphan   bool   `json:"orphan,omitempty"`  // for display only; revocation follows Parent
	Client   string `json:"client,omitempty"`  // the cluster client as which the issuing agent acts
	Issuer   string `json:"issuer,omitempty"`  // the hash of the originating permanent token; empty for a socket
	Path     string `json:"path"`              // the path of the request that created the token
	Name     string `json:"name"`              // display_name
	NoKeys   bool   `json:"no_keys,omitempty"` // the only policy is "default", which grants no access to keys
	Within   string `json:"within,omitempty"`  // the token's namespace, with a trailing slash
	Uses     int    `json:"uses,omitempty"`    // the remaining uses; 0 means unlimited
	TTL      int64  `json:"ttl,omitempty"`     // the initial lifetime in seconds
	MaxTTL   int64  `json:"max_ttl,omitempty"` // explicit_max_ttl in seconds
	Period   int64  `json:"period,omitempty"`  // the lifetime after each renewal, in seconds; 0 if not periodic
	CanRenew bool   `json:"can_renew,omitempty"`

	Meta      map[string]string `json:"meta,omitempty"`
	CreatedAt time.Time         `json:"created_at"`
	RenewedAt time.Time         `json:"renewed_at,omitzero"`
	EndsAt    time.Time         `json:"ends_at,omitzero"` // zero if the token has no expiry of its own
}

func seconds(n int64) time.Duration { return time.Duration(n) * time.Second }

func wholeSeconds(d time.Duration) int64 { return int64(d / time.Second) }

// setExpiry makes the token expire ttl after now, or one period after now if it is periodic. It returns a warning if
// longestTTL or t.MaxTTL forces an earlier expiry.
func (t *token) setExpiry(now time.Time, ttl time.Duration) (warnings []string) {
	limit := t.CreatedAt.Add(longestTTL)
	if t.Period > 0 {
		ttl, limit = seconds(t.Period), now.Add(longestTTL)
	}
	if explicit := t.CreatedAt.Add(seconds(t.MaxTTL)); t.MaxTTL > 0 && explicit.Before(limit) {
		limit = explicit
	}
	t.EndsAt = now.Add(ttl)
	if t.EndsAt.After(limit) {
		t.EndsAt = limit
		return []string{fmt.Sprintf("TTL of %s exceeded the effective max_ttl: the token expires after %s",
			ttl, limit.Sub(now).Round(time.Second))}
	}
	return nil
}

// tokens maps the hash of each token to its record. A token is valid only while its parent is, so deleting a token
// also revokes its descendants.
type tokens map[string]token

// expiry returns the earliest expiry of a token and its ancestors, or the zero time if none of them expires. valid is
// false if any of them is missing or has expired at now.
func (all tokens) expiry(hash string, now time.Time) (end time.Time, valid bool) {
	for range len(all) { // a longer chain of ancestors would be a cycle
		t, found := all[hash]
		if !found {
			break
		}
		if !t.EndsAt.IsZero() && (end.IsZero() || t.EndsAt.Before(end)) {
			end = t.EndsAt
		}
		if t.Parent == "" { // a child of the owner ends the chain
			return end, end.IsZero() || now.Before(end)
		}
		hash = t.Parent
	}
	return time.Time{}, false
}

// isInSubtree reports whether a valid token is ancestor or one of its descendants. An empty ancestor stands for the
// owner, whose subtree contains every token.
func (all tokens) isInSubtree(hash, ancestor string) bool {
	for hash != "" && hash != ancestor {
		hash = all[hash].Parent
	}
	return hash == ancestor
}

// prune deletes the tokens that are no longer valid.
func (all tokens) prune(now time.Time) {
	maps.DeleteFunc(all, func(hash string, _ token) bool {
		_, valid := all.expiry(hash, now)
		return !valid
	})
}

// evictIfFull enforces maxTokens before t is added. At the limit, it deletes the same caller's least recently renewed
// login token, because programs log in at every start and seldom log out. If there is none, it returns an error.
func (all tokens) evictIfFull(t token) error {
	count := 0
	for _, other := range all {
		if (other.Parent == "") == (t.Parent == "") { // both count against the same limit
			count++
		}
	}
	if count < maxTokens {
		return nil
	}
	oldestHash, found := all.oldestSiblingLogin(t)
	if !found {
		return invalid(
			"the limit of %d tokens has been reached: revoke some (auth/token/accessors lists them), "+
				"and set a ttl on new ones",
			maxTokens)
	}
	delete(all, oldestHash)
	return nil
}

// oldestSiblingLogin finds the least recently renewed token that the creator of t obtained from a login endpoint.
func (all tokens) oldestSiblingLogin(t token) (oldestHash string, found bool) {
	for hash, other := range all {
		isSibling := other.Parent == t.Parent && other.Client == t.Client && other.Issuer == t.Issuer
		if !isSibling || !isLogin(other.Path) {
			continue
		}
		if oldestHash == "" || other.lastRenewal().Before(all[oldestHash].lastRenewal()) {
			oldestHash = hash
		}
	}
	return oldestHash, oldestHash != ""
}

func (t token) lastRenewal() time.Time {
	if t.RenewedAt.IsZero() {
		return t.CreatedAt
	}
	return t.RenewedAt
}
