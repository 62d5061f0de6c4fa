package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var stateAdvice = table{
	cause.KeyNotSeparate:       "generate a separate key with nodectl person new",
	cause.TypeNotInPolicy:      "to allow them, use nodectl operator policy --legacy",
	cause.RotatesDeletedKey:    "to rotate it, first run nodectl key undelete %s, which works until the key is destroyed",
	cause.RotatesDisabledKey:   "an operator must run nodectl key enable %[2]s or nodectl key rotate %[1]s",
	cause.NotInitialised:       "initialise it first with nodectl cluster setup",
	cause.CommandVersionTooLow: "once all members have this build, run nodectl cluster upgrade",
	cause.ApproversExpired:     "renew them with nodectl client set --valid-for",
	cause.ApproversRemoved:     "add them again with nodectl operator add, or with nodectl client add if they were clients",
	cause.TooManyKeyRows:       "destroyed keys also count until all nodes are upgraded",
	cause.TooManyKeys: "delete unused keys (nodectl key delete); a key counts until its deletion delay (--after) has " +
		"passed",
	cause.TooManyClients:    "remove unused clients (nodectl client remove), or let several programs share one client",
	cause.TooManyCeremonies: "close or deny one (nodectl ceremony deny)",
	cause.TooManyJoinTokens: "wait until an unused join token expires",
	cause.TooManyChanges: "this limit applies to the cluster's whole lifetime; to exceed it, " +
		"move the keys to a new cluster (nodectl key import-backup)",
	cause.NoCertificateStored: "store one with nodectl key certificate set",
	cause.PolicyBelowRule:     "first run nodectl key rule set %s --approvals %d",
	cause.ApproverNeeded: "change its rule first, or run nodectl operator remove with --rules and --with. " +
		"If the operator's key is stolen or lost, run nodectl operator remove with --stolen",
	cause.LoginUnverified:    "an operator can check with nodectl client list and nodectl cluster diagnose",
	cause.IssuerKeysOutdated: "if the issuer has a new key, see nodectl client set --help",
	cause.TokenUnknown: "check that the token is complete and from this cluster; " +
		"operators issue tokens with nodectl client add",
}
