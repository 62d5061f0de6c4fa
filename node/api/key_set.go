package api

// KeySetRequest opens the ceremony that changes the named clients or the copies of a key. What it leaves
// out stays as it is. Clients are given by their fingerprints.
type KeySetRequest struct {
	CeremonyTerms
	// Key is the name.
	Key string `json:"key"`
	// Copies is how many devices must hold a new version; 0 is the cluster's policy.
	Copies *int `json:"copies,omitempty"`
	// Clients replace the named clients.
	Clients []string `json:"clients,omitempty"`
	// AddClients are added to the list of a key that names clients.
	AddClients []string `json:"add_clients,omitempty"`
	// RemoveClients are taken out of that list. At least one client must remain.
	RemoveClients []string `json:"remove_clients,omitempty"`
	// AnyClient removes the list, so that everybody with the right may use the key.
	AnyClient bool `json:"any_client,omitempty"`
}
