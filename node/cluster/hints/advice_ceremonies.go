package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var ceremonyAdvice = table{
	cause.CeremonyUnapproved: "the approvers must run nodectl approve %v",
	cause.CeremonyConflicts:  "wait for it to finish, or cancel it (nodectl ceremony deny %v)",
}
