package safety

import "github.com/keycustodian/keycustodian/fsm"

// DefaultThreshold returns the threshold of a new sharing with n holders, for operators who specify none. threshold and
// holders describe the sharing that it replaces, and are 0 if there is none.
//
// A threshold that the operators have raised above the policy's minimum is retained, even if it exceeds n, because a
// lower one would let fewer nodes reconstruct the DKEK. Any other threshold follows that minimum.
func DefaultThreshold(policy fsm.Policy, threshold, holders, n int) int {
	least := policy.LeastThreshold(n)
	if threshold <= policy.LeastThreshold(holders) {
		return least
	}
	return max(threshold, least)
}
