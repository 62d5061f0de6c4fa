package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var backupAdvice = table{
	cause.AdoptedNoChain: "if the certificate of this version is missing, " +
		"run nodectl key certificate set %s FILE",
	cause.AdoptedNoLabels:   "check them with nodectl key show %s",
	cause.AdoptedNoSettings: "Check it with nodectl key show %s",
	cause.BackupOfOlderSet:  "nodectl cluster restore performs this check",
	cause.BackupUnconfirmed: "inspect the backup with a cluster file from the same period, or compare the " +
		"fingerprints with your own records; nodectl cluster restore verifies the operators automatically",
	cause.BackupUnsigned: "an unsigned backup can only be used in a restore: " +
		"run nodectl cluster restore --trust FILE",
	cause.BackupsAmbiguous:  "specify one of these files; nodectl cluster backup inspect shows what each contains",
	cause.ChainNotExported:  "save the chain with nodectl key certificate show %s",
	cause.ChainNotImported:  "the key was imported; store its certificate chain with nodectl key certificate set",
	cause.CopiesBelowBackup: "once there are enough devices, run nodectl key set %s --copies %d",
	cause.CopiesBelowPolicy: "once enough devices can hold it, run nodectl key set with --copies 0",
	cause.ExportNotFetched: "run the same command again; if that fails too, " +
		"run nodectl ceremony deny %.16s and retry",
	cause.ExportNotReady: "check the progress with nodectl ceremony show %s",
	cause.ExportSkipped:  "use nodectl key export",
	cause.ImportClientsMissing: "add the missing clients with the same public keys, but never a revoked one. " +
		"To allow other clients instead, run nodectl key set",
	cause.ImportDKEKExposed: "first run nodectl cluster change --rekey, then rotate the keys",
	cause.ImportDeleted:     "keep the key file; to restore the version, run nodectl key undelete %s",
	cause.ImportFewCopies:   "do not delete the key file yet: wait until nodectl key show %s lists enough copies",
	cause.ImportNameTaken:   "import the backup's key with nodectl key import-backup --as NEWNAME",
	cause.ImportNotSent:     "cancel the import with nodectl ceremony deny %s, then run this command again",
	cause.ImportOlderUnmarked: "although nodectl key list --older does not list it: if that DKEK was stolen, " +
		"rotate the key",
	cause.ImportUnrestricted: "first run nodectl key set %s --client %s",
	cause.ImportedDisabled:   "run nodectl key enable",
	cause.LabelAmbiguous: "change %s of %s with nodectl key labels (repeat the key's other labels), " +
		"or select the keys by ID",
	cause.LabelNotSet: "set %s with nodectl key labels (repeat the key's other labels)",
	cause.LossInLaterBackup: "if that is true, run nodectl device retire %s --lost --kcv %v --reason REASON, " +
		"and see docs/repair/stolen.md",
	cause.NotABackup: "if the file is compressed or encrypted, unpack it first; if it is a database's snapshot, " +
		"run nodectl cluster backup extract; otherwise use another backup",
	cause.NotAKeyExport: "find the export's ID with nodectl ceremony list",
	cause.RevocationsOmitted: "unless this cluster has them, " +
		"pass its last CRL to nodectl key certificate sign --crl --from, or --revoke each of %s",
	cause.RuleNotImported: "run nodectl key rule set",
}
