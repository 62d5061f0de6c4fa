package cause

// Causes that concern a client and its permissions.
const (
	ClientExpired   Kind = "client_expired"    // client: the caller has expired
	CallerUnknown   Kind = "caller_unknown"    // the caller's key belongs to no client
	ClientExpiring  Kind = "client_expiring"   // client: it expires soon, or has expired
	TokenRemoved    Kind = "token_removed"     // client: its token was removed earlier
	GrantedByFormer Kind = "granted_by_former" // a former operator has granted permissions
	ClientNotListed Kind = "client_not_listed" // the key is restricted to other clients
	NoUsableClient  Kind = "no_usable_client"  // client: none of a key's clients can use it
	UnusableClient  Kind = "unusable_client"   // client: it is listed for a key that it cannot use
	LoginReverted   Kind = "login_reverted"    // client: a restore undoes a change of its login
	VerbImplied     Kind = "verb_implied"      // usage, client, verb: an operation implies the verb
)
