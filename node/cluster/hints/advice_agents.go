package hints

import "github.com/keycustodian/keycustodian/internal/cause"

// The advice for a key that a restore has taken from Kubernetes begins and ends with these texts.
const (
	keepAPIServer = "if the cluster was restored from an older backup, do not restart kube-apiserver, " +
		"whose memory has the only copy of its data encryption keys: "
	rewriteSecrets = ", and rewrite all Kubernetes secrets immediately"
)

var agentAdvice = table{
	cause.CannotChange:    "use nodectl key to change this key",
	cause.CannotDelete:    "use nodectl key delete",
	cause.KeysKept:        "delete %s with nodectl key delete",
	cause.CannotCreate:    "use nodectl key create",
	cause.CannotCreateAES: "create AES keys with nodectl key create",
	cause.CannotImport:    "import keys with nodectl key import",
	cause.AgentReadOnly:   "manage keys with nodectl key, and permissions with nodectl client",
	cause.AgentOutdated:   "if nodectl was upgraded, restart the agent",

	cause.ClusterSilent:   "check it with nodectl cluster status",
	cause.NewestUnusable:  "create a new version with nodectl key rotate",
	cause.NotAnAgeKey:     "create a key with nodectl key create NAME --type ecdsa-p256 --usage derive",
	cause.NotAnAuthority:  "start a separate agent with nodectl agent --ssh-authority KEY, or set Config.Authority",
	cause.UnknownSSHKey:   "check with nodectl key list that the key exists and is enabled",
	cause.ChainNotRenewed: "to replace the chain, run nodectl key certificate set",
	cause.ChainNotListed:  "check it with nodectl key certificate show",
	cause.AliasReadOnly:   "to change a Java alias, set the label %s with nodectl key labels",
	cause.KeyNotListed:    "check its type and state with nodectl key show",
	cause.WrongUsage: "check its usage with nodectl key show; if the usage allows it, " +
		"the application must select the other half of the key pair",
	cause.PairMismatch: "select %s by its ID. Alternatively, store a certificate for %s with " +
		"nodectl key certificate set; if it already has one, remove the certificate of %[1]s",
	cause.ChainLost:    "the key version may have no certificate until you run nodectl key certificate set",
	cause.DeletionKept: "to keep the version, run nodectl key undelete %s",

	cause.KMSVersionLost: keepAPIServer + "run nodectl key rotate until there is a version beyond %d" + rewriteSecrets,
	cause.KMSKeyLost:     keepAPIServer + "create the key again, rotate it beyond version %d" + rewriteSecrets,
	cause.KMSVersionDisabled: "run nodectl key enable (after nodectl key undelete if the version is deleted), " +
		"and do not restart kube-apiserver until then; to stop using a version, " +
		"first run nodectl key rotate and rewrite all Kubernetes secrets",
	cause.KMSNoVersion:      "run nodectl key enable if a version is disabled; otherwise create one with nodectl key rotate",
	cause.KMSSelfTestFailed: "check the nodes' devices with nodectl device info --node NODE",
	cause.KMSUnapproved:     "run nodectl key request to get Kubernetes' key operations approved",

	cause.TransitCMAC:       "use hmac, or run nodectl key mac",
	cause.TransitImport:     "an operator must import keys, including those exported from Vault, with nodectl key import",
	cause.TransitSoftDelete: "use nodectl key disable and nodectl key enable",
	cause.TransitExport:     "use nodectl key export",
	cause.TransitDerive:     "to get the secret, run nodectl key derive",
	cause.TransitSeal:       "stop the agent, or use nodectl key disable",
	cause.TransitChildToken: "an operator must create tokens with nodectl client add; in Terraform, " +
		"set skip_child_token",
	cause.TransitRevoke:  "a token is valid until it expires, or until an operator runs nodectl client remove",
	cause.TransitUnmount: "to block a key, run nodectl key disable",
	cause.TransitRole:    "create one with nodectl client add",

	cause.LoginDenied:   "If both are correct, check the client's expiry with nodectl client list",
	cause.PrefixMissing: "an operator can grant it with nodectl client set NAME --add-prefix PREFIX",
	cause.PermissionMissing: "An operator can grant it with nodectl client set %s --add-verbs %s. " +
		"If the client's prefixes do not cover the key, use --add-prefix %s",
	cause.VerbMissing:      "an operator can grant it with nodectl client set NAME --add-verbs %s",
	cause.ContextIgnored:   "once all nodes and agents have this release, run nodectl cluster upgrade",
	cause.VersionsTrimmed:  "to restore a deleted version before it is destroyed, run nodectl key undelete %s@VERSION",
	cause.KeyJustDeleted:   "until then, you can restore it with nodectl key undelete %s",
	cause.KeyDeleted:       "to restore the key before it is destroyed, run nodectl key undelete %s",
	cause.ReadUnconfirmed:  "run nodectl cluster status to see which nodes are down",
	cause.VersionsDisabled: "if they should be usable, run nodectl key enable %s@VERSION",
	cause.Unmounted: "No key was deleted: list the keys with nodectl key list --prefix %[1]s/, " +
		"or mount them again with vault secrets enable -path=%[2]s -options=prefix=%[1]s transit",
	cause.MountsIncomplete: "run nodectl key list to see all keys",
	cause.UnknownVersion:   "run nodectl key show %s to list its versions",
}
