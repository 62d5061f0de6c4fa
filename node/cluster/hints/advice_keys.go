package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var keyAdvice = table{
	cause.CertificateMissing: "request one with nodectl key csr %[1]s, " +
		"then store it with nodectl key certificate set %[1]s",

	cause.DeletedByFormer: "Review the deletions with nodectl operator made, " +
		"then run nodectl key undelete KEY or nodectl operator accept --deletion KEY",
	cause.DeletedInUse:    "To keep a key, run nodectl key undelete KEY before its waiting period ends",
	cause.DeletedByClient: "If that is a mistake, run nodectl key undelete KEY",
	cause.CRLExpiring: "Sign a new CRL with nodectl key certificate sign NAME@VERSION --crl --valid-for DURATION, " +
		"and publish it",
	cause.CertificateExpiring: "Renew with nodectl key csr and nodectl key certificate set, " +
		"or remove unneeded certificates with nodectl key certificate remove",
	cause.NewestUncertified: "Add one with nodectl key csr and nodectl key certificate set, " +
		"or remove the old certificate with nodectl key certificate remove NAME@VERSION",
	cause.RotationOverdue: "Run nodectl key rotate NAME to rotate now or see the error",
	cause.RotationPaused:  "To resume it, run nodectl key rotate NAME",
	cause.ManyEncryptions: "Run nodectl key rotate NAME, and encrypt with the newest version",
	cause.WrapperDeleted: "Run nodectl key undelete %s@VERSION, " +
		"and delete the version again after the leader has rewrapped its data keys under a newer one",
	cause.WrapperDisabled: "Those data keys can be neither unwrapped nor rewrapped until you run " +
		"nodectl key enable %s@VERSION",
	cause.MoreKeys: "see nodectl key list",
	cause.ManyVersions: "Delete unneeded versions (nodectl key delete NAME@VERSION); " +
		"each still counts until its waiting period ends",
	cause.KeyGuessable: "For each key, run nodectl key rotate NAME, " +
		"re-encrypt the data that the weak version protects, then run nodectl key delete NAME@VERSION",
	cause.CopiesShort: "add a node. To require fewer copies of one key instead, " +
		"use nodectl key set NAME --copies N. To change the default, use nodectl operator policy --copies N",
	cause.OneHome: "Add a second device of that kind. Alternatively, rotate the key on a node with a more common " +
		"kind of device (\"homes\" in nodectl key list -o json shows the compatible ones)",

	cause.NoCertificate: "add a certificate with nodectl key certificate set; " +
		"nodectl key show lists the versions with one",
	cause.CannotAdopt: "leave it to the program that created it. If nobody needs it, " +
		"delete it with nodectl device quarantine delete %d --node %s",
	cause.OtherUseApproved:   "compare them with nodectl ceremony show %v",
	cause.RequestAlreadyOpen: "before you make a new request, an operator must run nodectl ceremony deny %v",
	cause.AwaitsApprovers:    "have the approvers run nodectl approve %v; then send the same request again",
	cause.AwaitsOperators:    "have the operators run nodectl approve %v; then send the same request again",
	cause.AwaitsBoth: "have the operators and the key's approvers run nodectl approve %v; " +
		"then send the same request again",
	cause.NotUpgraded:     "run nodectl cluster upgrade",
	cause.NewestDeleted:   "run nodectl cluster upgrade, or first cancel the deletion with nodectl key undelete %s@%d",
	cause.WrongNodeForKey: "create the key on %s with nodectl --addr",
	cause.PolicyCopies:    "add a node, or require fewer copies: nodectl operator policy --copies %d",
	cause.KeyCopies:       "add a node, or require fewer copies: nodectl key set %s --copies %d",
	cause.NewKeyCopies:    "add a node, or require fewer copies: nodectl key create --copies %d",
	cause.ImportCopies:    "add a node, or require fewer copies: nodectl key import --copies %d",
	cause.NewestExhausted: "run nodectl key rotate %s",
	cause.TypeUnverifiable: "import it on a node whose device can (%s). " +
		"If none is available and you are certain of the type, use nodectl key import --trust-type",
	cause.VersionDeleted: "if the key is still needed, an operator must run " +
		"nodectl key undelete %s@%d before it is destroyed",
	cause.DefaultDeleted: "if the key is still needed, an operator must run " +
		"nodectl key undelete %s@%d before it is destroyed; or, if an older version is enabled, specify it, " +
		"as in %[1]s@VERSION, or create a new version with nodectl key rotate %[1]s",
	cause.NameQuarantined: "adopt it, or delete it on each node to free the name; " +
		"see nodectl device quarantine --node %s",
	cause.WrapsDataKeys: "to replace a version, first run nodectl key rotate %s; to stop its use, " +
		"run nodectl key disable %[1]s",

	cause.RuleUnavailable: "see nodectl cluster status",
	cause.CaseConflict:    "the key cannot be used until that approval rule is removed",
}
