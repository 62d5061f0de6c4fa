package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var nodeAdvice = table{
	cause.NodeEmptied: "if its data directory was emptied and cannot be restored, run nodectl node replace %s " +
		"(docs/repair/repair-node.md)",
}
