package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var operatorAdvice = table{
	cause.SharesOnlyInEscrow: "operators with escrow files can send their shares from their own machines: " +
		"pass --escrow . --send-share to nodectl cluster change (docs/repair/repair-shares.md)",
}
