// Package draft writes the plans for a set-up, a replacement, or changes of clients and keys. Approvers do not rely
// on it: they review the steps.
package draft

import (
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// Drafter writes plans. It signs none.
type Drafter struct {
	*engine.Engine
	Verbs *verbs.Verbs // with the person as approver
}
