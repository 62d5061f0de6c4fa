package cause

// Causes that concern backups, and the export and import of keys.
const (
	AdoptedNoChain       Kind = "adopted_no_chain"       // version: an adoption does not restore its certificate
	AdoptedNoLabels      Kind = "adopted_no_labels"      // key: it may not have the adopted object's ID and label
	AdoptedNoSettings    Kind = "adopted_no_settings"    // key: an adoption recreated it without its settings
	BackupOfOlderSet     Kind = "backup_of_older_set"    // the backup predates the pinned operators
	BackupUnconfirmed    Kind = "backup_unconfirmed"     // the cluster file confirms nothing in the backup
	BackupUnsigned       Kind = "backup_unsigned"        // no member has signed the backup
	BackupsAmbiguous     Kind = "backups_ambiguous"      // a directory has backups of several clusters
	ChainNotExported     Kind = "chain_not_exported"     // version: an exported file omits certificates
	ChainNotImported     Kind = "chain_not_imported"     // a key was imported without its certificates
	CopiesBelowBackup    Kind = "copies_below_backup"    // key, copies: it has fewer than in the backup
	CopiesBelowPolicy    Kind = "copies_below_policy"    // a key has fewer copies than the policy requires
	ExportNotFetched     Kind = "export_not_fetched"     // plan: a key's exported file could not be fetched
	ExportNotReady       Kind = "export_not_ready"       // ceremony: a key export has no file yet
	ExportSkipped        Kind = "export_skipped"         // a bulk export skips a key that needs a review
	ImportClientsMissing Kind = "import_clients_missing" // the cluster is missing some of a key's clients
	ImportDKEKExposed    Kind = "import_dkek_exposed"    // the cluster has a DKEK that the backup's was replacing
	ImportDeleted        Kind = "import_deleted"         // version: the key was imported before, and deleted
	ImportFewCopies      Kind = "import_few_copies"      // key: an imported version has too few copies
	ImportNameTaken      Kind = "import_name_taken"      // the cluster has another key with that name
	ImportNotSent        Kind = "import_not_sent"        // ceremony: the keys of an import were not delivered
	ImportOlderUnmarked  Kind = "import_older_unmarked"  // only the backup marks a version as older
	ImportUnrestricted   Kind = "import_unrestricted"    // key, --client flags: it admits more clients than before
	ImportedDisabled     Kind = "imported_disabled"      // a version was imported as disabled
	LabelAmbiguous       Kind = "label_ambiguous"        // label, key: two keys have the same PKCS #11 label
	LabelNotSet          Kind = "label_not_set"          // label: an imported key is missing a PKCS #11 attribute
	LossInLaterBackup    Kind = "loss_in_later_backup"   // quoted serial, KCV: a later backup reports a loss
	NotABackup           Kind = "not_a_backup"           // a file does not begin like a backup
	NotAKeyExport        Kind = "not_a_key_export"       // a ceremony is of another kind
	RevocationsOmitted   Kind = "revocations_omitted"    // serial numbers: their revocations are not imported
	RuleNotImported      Kind = "rule_not_imported"      // the cluster is missing an approval rule of the backup
)
