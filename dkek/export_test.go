package dkek

// Holder returns the ID of the share's holder.
func (s *Share) Holder() NodeID { return s.holder }

// ShareSetID returns the ID of the set that the share belongs to.
func (s *PlainShare) ShareSetID() SetID { return s.setID }

// Threshold returns the number of shares needed to reconstruct the DKEK.
func (s *PlainShare) Threshold() int { return s.threshold }

// KCV returns the check value of the DKEK.
func (s *PlainShare) KCV() KCV { return s.kcv }

// Validate checks that the suite is supported and that Bytes is a valid public key for it.
func (k PublicKey) Validate() error {
	_, err := k.parse()
	return err
}
