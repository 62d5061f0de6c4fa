package hints

// SendShares supplements a node's advice to replace lost shares from files. That advice cannot mention the flag
// itself, because its text is part of signed recovery plans.
const SendShares = "operators with escrow files can send their shares from their own machines: " +
	"pass --escrow . --send-share to nodectl cluster change (docs/repair/repair-shares.md)"
