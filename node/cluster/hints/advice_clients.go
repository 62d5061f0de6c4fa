package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var clientAdvice = table{
	cause.ClientExpired: "ask an operator to extend it: nodectl client set %s --valid-for DURATION",
	cause.CallerUnknown: "ask an operator to run nodectl client add, which also works for a key that was removed",
	cause.ClientExpiring: "If it is still needed, run nodectl client set %s --valid-for DURATION. " +
		"Otherwise run nodectl client remove %[1]s",
	cause.TokenRemoved: "give the client a new token. To make the removed one work again, " +
		"run nodectl apply FILE --revive %s",
	cause.GrantedByFormer: "Review them with nodectl operator made, " +
		"then run nodectl client remove NAME or nodectl operator accept --client NAME",
	cause.ClientNotListed: "ask an operator to run nodectl key set NAME --add-client FINGERPRINT; " +
		"nodectl key show lists the allowed clients",
	cause.NoUsableClient: "Allow another with nodectl key set NAME --client CLIENT. " +
		"List the keys with nodectl key list --client %v",
	cause.UnusableClient: "Remove the entry with nodectl key set NAME --remove-client %v",
	cause.LoginReverted:  "To repeat the change afterwards, run nodectl client set %s with the same flags as before",
	cause.VerbImplied: "use a key that was created with --usage %s, " +
		"or have an operator run nodectl client set %s --add-verbs %s",
}
