package cause

// Causes that concern the replicated state: its limits, keys, clients and operators.
const (
	// An operator's key is also a node's key.
	KeyNotSeparate Kind = "key_not_separate"
	// The cluster's policy does not allow a weak key type.
	TypeNotInPolicy Kind = "type_not_in_policy"
	// key: it is deleted, and accepts no new version.
	RotatesDeletedKey Kind = "rotates_deleted_key"
	// key, version: only an operator may make the key usable again.
	RotatesDisabledKey Kind = "rotates_disabled_key"
	// The log does not begin with the creation of a cluster.
	NotInitialised Kind = "not_initialised"
	// The feature requires a later command version than the cluster's.
	CommandVersionTooLow Kind = "command_version_too_low"
	// Too many of a key's approvers have expired.
	ApproversExpired Kind = "approvers_expired"
	// Too many of a key's approvers were removed.
	ApproversRemoved Kind = "approvers_removed"
	// The limit on keys is near, at a command version at which destroyed keys count.
	TooManyKeyRows Kind = "too_many_key_rows"
	// The limit on keys is near.
	TooManyKeys Kind = "too_many_keys"
	// The limit on clients is near.
	TooManyClients Kind = "too_many_clients"
	// The limit on open ceremonies is near.
	TooManyCeremonies Kind = "too_many_ceremonies"
	// The limit on join tokens is near.
	TooManyJoinTokens Kind = "too_many_join_tokens"
	// The limit of a table from which rows are never removed is near.
	TooManyChanges Kind = "too_many_changes"
	// The key has no certificate.
	NoCertificateStored Kind = "no_certificate_stored"
	// key, approvals: the key's rule requires more approvals than the policy would.
	PolicyBelowRule Kind = "policy_below_rule"
	// Without an operator, a key would have too few approvers.
	ApproverNeeded Kind = "approver_needed"
	// A login's role is unknown, or its JWT cannot be verified.
	LoginUnverified Kind = "login_unverified"
	// No stored key of a login's issuer verifies a JWT.
	IssuerKeysOutdated Kind = "issuer_keys_outdated"
	// No client has the token.
	TokenUnknown Kind = "token_unknown"
)
