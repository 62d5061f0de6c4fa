package api

// KeySetRequest opens the ceremony that changes which clients may use a key, or how many devices must hold it.
// Omitted settings are unchanged. Clients are specified by their fingerprints.
type KeySetRequest struct {
	CeremonyTerms
	// Key is the name of the key.
	Key string `json:"key"`
	KeyOptionsEdit
	// Clients replaces the list of clients to which the key is restricted.
	Clients []string `json:"clients,omitempty"`
	// AddClients are added to the key's list of clients. The key must already have such a list.
	AddClients []string `json:"add_clients,omitempty"`
	// RemoveClients are removed from the key's list of clients. At least one client must remain.
	RemoveClients []string `json:"remove_clients,omitempty"`
	// AnyClient removes the list, so that every client whose permissions cover the key may use it.
	AnyClient bool `json:"any_client,omitempty"`
}
