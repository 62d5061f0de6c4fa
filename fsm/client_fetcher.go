package fsm

// fetchersSince is the command version that introduced fetchers. A fetcher is a client with [RoleFetcher],
// such as a scheduled job, which may download the cluster's backups and do nothing else.
const fetchersSince = 13

// validateFetcher checks that a new fetcher has no permissions or limits for keys. A fetcher must also
// authenticate with a private key, which [validateClientAuth] checks.
func (b *ClientAdd) validateFetcher() *Error {
	if len(b.Prefixes) > 0 || b.Verbs != 0 || len(b.Limits) > 0 {
		return refuse(BadRequest, "a fetcher can only fetch backups: it cannot have prefixes, verbs or limits")
	}
	return nil
}

// mayNeedPermit reports whether a command can need a [Permit]. Under dual control, any command can.
// Otherwise an import into a key with an approval rule can, or its rotation, and so can a command that adds
// or changes a fetcher: a fetcher receives every wrapped key, unattended and for as long as it exists, so no
// single operator may grant that access.
func (v *View) mayNeedPermit(body Body) bool {
	if v.DualControl() {
		return true
	}
	switch b := body.(type) {
	case *ClientAdd:
		return b.Role == RoleFetcher
	case *ClientSet:
		client, ok := v.Client(b.Fingerprint)
		return ok && client.Role == RoleFetcher
	case *KeyImport:
		return v.ImportNeedsApproval(b.Name)
	case *KeyImportAt:
		return v.ImportNeedsApproval(b.Import.Name)
	case *KeyRotate, *KeySchedule, *KeyCreate:
		return v.Count(TableRules) > 0
	}
	return false
}
