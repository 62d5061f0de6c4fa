package fsm

import "github.com/keycustodian/keycustodian/internal/cause"

// A Quota is a cluster-wide limit on the number of items of one sort, together with their current
// number. The same Quota produces both the refusal when the limit is reached and the warning in the
// cluster's status shortly before, so the two agree.
type Quota struct {
	What         string     // the name of the items, in the plural, such as "clients"
	Count, Limit int        // the current and the maximum number of items
	Cause        cause.Kind // selects the advice for when the limit is reached; it has no operands
}

// Quotas returns the quotas that a cluster can gradually use up. For the limit on the versions of
// each key, see [View.ManyVersions].
func (v *View) Quotas() []Quota {
	return []Quota{
		v.keyQuota(),
		v.clientQuota(),
		v.joinTokenQuota(v.Time()),
		v.openCeremonyQuota(),
		v.operatorChangeQuota(),
		v.ruleChangeQuota(),
	}
}

// checkCapacity returns a refusal if the quota has no capacity for one more item.
func (q Quota) checkCapacity() *Error {
	if q.Count < q.Limit {
		return nil
	}
	return refuse(TooMany, "the cluster has reached its limit of %d %s", q.Limit, q.What).WithCause(q.Cause)
}

// keyQuota returns the quota of keys. A destroyed key retains its row, so that its name is not reused.
// Before the command version liveOnlyLimitsSince, every row counts towards the limit. From that version
// on, only live keys count: those with at least one key version that has not been destroyed.
func (v *View) keyQuota() Quota {
	q := Quota{What: "keys", Limit: MaxKeys}
	if v.clusterVersion() < liveOnlyLimitsSince {
		q.Count = v.Count(TableKeys)
		q.Cause = cause.TooManyKeyRows
	} else {
		q.Count = v.LiveKeys()
		q.Cause = cause.TooManyKeys
	}
	return q
}

// clientQuota returns the quota of clients. An expired client counts until it is removed.
func (v *View) clientQuota() Quota {
	return Quota{
		What:  "clients",
		Count: v.Count(TableClients),
		Limit: MaxClients,
		Cause: cause.TooManyClients,
	}
}

// joinTokenQuota returns the quota of the join tokens that have not expired at the log time now,
// which is in Unix milliseconds.
func (v *View) joinTokenQuota(now int64) Quota {
	q := Quota{What: "tokens", Limit: MaxJoinTokens, Cause: cause.TooManyJoinTokens}
	for token := range v.Tokens() {
		if token.Expires >= now {
			q.Count++
		}
	}
	return q
}

// openCeremonyQuota returns the quota of open ceremonies. It excludes the kinds that have their own
// limits, such as requests to approve key operations. Otherwise one client could use up the quota,
// and prevent the operators from opening a ceremony.
func (v *View) openCeremonyQuota() Quota {
	q := Quota{What: "open ceremonies", Limit: MaxOpenCeremonies, Cause: cause.TooManyCeremonies}
	for c := range v.OpenCeremonies() {
		if !v.hasSeparateQuota(c.Kind) {
			q.Count++
		}
	}
	return q
}

// operatorChangeQuota returns the quota of changes to the operator set or the cluster's policy. The
// initial set counts as one change.
func (v *View) operatorChangeQuota() Quota {
	return Quota{
		What:  "changes of operators",
		Count: v.Count(TableGoverns),
		Limit: MaxOperatorChanges,
		Cause: cause.TooManyChanges,
	}
}

// ruleChangeQuota returns the quota of changes to the approval rules of all keys together.
func (v *View) ruleChangeQuota() Quota {
	return Quota{
		What:  "changes of rules",
		Count: v.Count(TableRules),
		Limit: MaxRuleChanges,
		Cause: cause.TooManyChanges,
	}
}
