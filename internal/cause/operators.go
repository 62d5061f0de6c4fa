package cause

// Causes that concern an operator's work.
const (
	SharesOnlyInEscrow Kind = "shares_only_in_escrow" // the nodes have too few shares, but escrow files may have more
)
