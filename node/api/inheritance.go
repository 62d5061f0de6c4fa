package api

// InheritRequest passes one batch of records to a cluster that is being rebuilt from a backup. The records describe
// what the previous cluster had removed, destroyed or exposed. Without them, a revoked token could be added again and a
// destroyed key could return.
type InheritRequest struct {
	// Batch is a CBOR array of records, as described in fsm/FORMAT.md. A request without a batch discards the batches
	// sent so far, so that others can be sent. Destroyed key versions take effect at once, and cannot be discarded.
	Batch []byte `json:"batch,omitempty"`
}

// Inheritance identifies the records that a cluster has inherited in its rebuild. Before approving the end of the
// rebuild, each operator compares the digest with one computed from their own copy of the backup.
type Inheritance struct {
	// Digest is the hexadecimal digest of all batches. It is omitted if there are none.
	Digest string `json:"digest,omitempty"`
}
