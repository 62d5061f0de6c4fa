package transit

import (
	"math"
	"time"
)

// This file converts token records into the JSON objects of Vault's token API.

// effective returns the record of a valid token, with EndsAt set to its effective expiry. A token expires no later
// than the token that created it, so that expiry may be an ancestor's.
func (all tokens) effective(hash string) token {
	t := all[hash]
	t.EndsAt, _ = all.expiry(hash, time.Now())
	return t
}

// policies returns the token's Vault policies. "root" stands for all of the agent's permissions.
func (t token) policies() []string {
	if t.NoKeys {
		return []string{"default"}
	}
	return []string{"root"}
}

// secondsLeft returns the remaining lifetime, which is 0 only if the token never expires. The result is capped, because
// some clients parse it as a 32-bit integer.
func (t token) secondsLeft() int64 {
	if t.EndsAt.IsZero() {
		return 0
	}
	return min(max(1, wholeSeconds(time.Until(t.EndsAt).Round(time.Second))), math.MaxInt32)
}

// auth returns the "auth" object of the response to a token creation, login or renewal.
func (t token) auth(tokenValue string) map[string]any {
	return map[string]any{
		"client_token": tokenValue, "accessor": t.Accessor, "policies": t.policies(), "token_policies": t.policies(),
		"metadata": t.Meta, "lease_duration": t.secondsLeft(), "renewable": t.CanRenew, "entity_id": "",
		"token_type": "service", "orphan": t.Orphan, "mfa_requirement": nil, "num_uses": t.Uses,
	}
}

// describe returns the "data" object of the response to a token lookup. tokenValue is empty if it is unknown.
func (t token) describe(tokenValue string) map[string]any {
	data := map[string]any{
		"id": tokenValue, "accessor": t.Accessor, "creation_time": 0, "creation_ttl": t.TTL, "ttl": t.secondsLeft(),
		"explicit_max_ttl": t.MaxTTL, "expire_time": nil, "num_uses": t.Uses, "display_name": t.Name, "entity_id": "",
		"path": t.Path, "policies": t.policies(), "meta": t.Meta, "orphan": t.Orphan, "renewable": t.CanRenew,
		"type": "service", "issue_time": time.Unix(0, 0).UTC(),
	}
	if !t.CreatedAt.IsZero() {
		data["creation_time"], data["issue_time"] = t.CreatedAt.Unix(), t.CreatedAt
	}
	if !t.EndsAt.IsZero() {
		data["expire_time"] = t.EndsAt
	}
	if !t.RenewedAt.IsZero() {
		data["last_renewal_time"], data["last_renewal"] = t.RenewedAt.Unix(), t.RenewedAt
	}
	if t.Period > 0 {
		data["period"] = t.Period
	}
	if t.Within != "" {
		data["namespace_path"] = t.Within
	}
	return data
}
