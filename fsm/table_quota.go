package fsm

// Quota is a limit on how many of something a cluster has.
type Quota struct {
	What         string // in the plural
	Count, Limit int
	Remedy       string // what makes room, or what to do if nothing does
}

// Quotas returns the limits that a cluster can reach bit by bit. [View.ManyVersions] has those of single keys.
func (v *View) Quotas() []Quota {
	return []Quota{v.keyQuota(), v.clientQuota(), v.joinTokenQuota(v.Time()), v.openCeremonyQuota(), v.operatorChangeQuota(), v.ruleChangeQuota()}
}

// checkCapacity refuses one more.
func (q Quota) checkCapacity() *Error {
	if q.Count < q.Limit {
		return nil
	}
	return refuse(TooMany, "%d %s at most: %s", q.Limit, q.What, q.Remedy)
}

func (v *View) keyQuota() Quota {
	if v.clusterVersion() < liveOnlyLimitsSince {
		return Quota{"keys", v.Count(TableKeys), MaxKeys, "destroyed ones count too, until all members are upgraded"}
	}
	return Quota{"keys", v.LiveKeys(), MaxKeys, "delete some (nodectl key delete); a key counts until the wait of its deletion is over (--after)"}
}

func (v *View) clientQuota() Quota {
	return Quota{"clients", v.Count(TableClients), MaxClients, "remove some (nodectl client remove), or let programs share one"}
}

func (v *View) joinTokenQuota(now int64) Quota {
	q := Quota{"tokens", 0, MaxJoinTokens, "remove one (nodectl cluster token remove)"}
	for token := range v.Tokens() {
		if token.Expires >= now {
			q.Count++
		}
	}
	return q
}

func (v *View) openCeremonyQuota() Quota {
	q := Quota{"open ceremonies", 0, MaxOpenCeremonies, "close or deny one (nodectl ceremony deny)"}
	for c := range v.OpenCeremonies() {
		if !v.hasSeparateQuota(c.Kind) {
			q.Count++
		}
	}
	return q
}

const lifetimeQuotaRemedy = "the count never goes down; a new cluster can take over the keys (nodectl key import-backup)"

func (v *View) operatorChangeQuota() Quota {
	return Quota{"changes of operators", v.Count(TableGoverns), MaxOperatorChanges, lifetimeQuotaRemedy}
}

func (v *View) ruleChangeQuota() Quota {
	return Quota{"changes of rules", v.Count(TableRules), MaxRuleChanges, lifetimeQuotaRemedy}
}
