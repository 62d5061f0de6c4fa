package api

// InheritRequest passes records of the previous cluster to a cluster that is being rebuilt.
type InheritRequest struct {
	// Batch is a CBOR array of records, as described in fsm/FORMAT.md. Without it, the earlier batches are discarded,
	// except those with destroyed key versions.
	Batch []byte `json:"batch,omitempty"`
}

// Inheritance identifies the records that a cluster has inherited in its rebuild.
type Inheritance struct {
	// Digest is the hexadecimal digest of all batches. It is omitted if there are none.
	Digest string `json:"digest,omitempty"`
}
