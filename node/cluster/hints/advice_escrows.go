package hints

import "github.com/keycustodian/keycustodian/internal/cause"

const openEscrow = "nodectl dkek escrow --person NAME=RECIPIENT..."

var escrowAdvice = table{
	cause.EscrowCompleted:   "use those files or copies of them; if one is lost, ask an operator to run " + openEscrow,
	cause.EscrowFailed:      "destroy any files from that ceremony, and ask an operator to run " + openEscrow,
	cause.EscrowForOther:    "give it to %s, who should run nodectl dkek check %s --identity %[1]s.key",
	cause.EscrowKeyNotFound: "fetch the key, and run nodectl dkek check %s --identity %s.key",
	cause.EscrowKeyStolen:   "pass a .person file with new keys from nodectl person new",
	cause.EscrowMayBeOutdated: "compare its key check value (KCV) with the output of nodectl dkek status; " +
		"if they differ, you need a newer escrow file",
	cause.EscrowNotOpen: "an operator must first run " + openEscrow,
	cause.EscrowNotPlanned: "run nodectl dkek check on your escrow files, and use the one that shows that sharing. " +
		"If none does, everybody must name a file from the same escrow as yours",
	cause.EscrowNotSupplied: "repeat the command in the directory of your escrow file, " +
		"or run nodectl approve %s --dir DIR --identity KEYFILE",
	cause.EscrowOfDKEK: `nodectl dkek check prints "KCV %s" for those escrow files`,
	cause.EscrowOfSharing: "use the escrow files for which nodectl dkek check shows sharing %.16s; " +
		"if you pass a directory, the right file is selected automatically",
	cause.EscrowRecipientWrong: "if you have that key, pass it with --identity; otherwise run nodectl ceremony deny",
	cause.EscrowShareAwaited: "to choose other people, run nodectl ceremony deny %.16s and nodectl ceremony deny %s, " +
		"then repeat the command that created the plan with --with NAMES",
	cause.EscrowWithAuthor: "get your escrow file from %s, and verify it with nodectl dkek check",
	cause.EscrowWritten:    "give it to %s, who should verify it with nodectl dkek check",
	cause.EscrowsAmbiguous: "specify the file to use; nodectl dkek check shows the cluster of each",
	cause.EscrowsMixed: "compare the files with nodectl dkek check: " +
		"all files of one escrow show the same value for sharing",
	cause.ExportNotOpen: "an operator must first run nodectl dkek export",
	cause.FileMayBeUnrecorded: "keep the file until the nodes respond: " +
		"if nodectl audit -o wide then shows file.written with %x, the file was recorded",
	cause.FilesAwaited: "on %s, run: nodectl --addr unix:%s dkek enter%s",
	cause.FilesGaveWrongDKEK: "if you used escrow files, check that --with is the same on every node, " +
		"and that the files come from one escrow: nodectl dkek check must print the same sharing for all of them",
	cause.FilesNotAwaited:  "nodectl dkek status shows whether they were already entered",
	cause.FilesOfOtherDKEK: "run nodectl dkek status to list the escrows and exports of the current DKEK",
	cause.NotAnEscrowFile:  "specify an escrow file that nodectl dkek escrow wrote",
	cause.ReshareFromFiles: "nodectl cluster change --reshare, while enough holders have their shares",
	cause.ShareFileExists: "specify another file name; a file left by an interrupted run contains a share, " +
		"so destroy it unless nodectl audit -o wide shows file.written with its SHA-256",
	cause.SharesOnlyInEscrow: "operators with escrow files can send their shares from their own machines: " +
		"pass --escrow . --send-share to nodectl cluster change (docs/repair/repair-shares.md)",
}
