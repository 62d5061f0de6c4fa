package httpapi

import "github.com/keycustodian/keycustodian/fsm"

// checkCanDecodeProposal returns nil, because every supported client can decode every proposal.
func (r *request) checkCanDecodeProposal(*fsm.Proposal) error { return nil }

// checkCanDecodeCeremony returns nil, because every supported client can decode every ceremony.
func (r *request) checkCanDecodeCeremony([]byte) error { return nil }
