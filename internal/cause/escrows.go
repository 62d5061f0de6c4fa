package cause

// Causes that concern escrow files and share files.
const (
	EscrowCompleted      Kind = "escrow_completed"       // the last escrow ceremony has written its files
	EscrowFailed         Kind = "escrow_failed"          // the last escrow ceremony did not complete
	EscrowForOther       Kind = "escrow_for_other"       // person, quoted file: the caller wrote their file
	EscrowKeyNotFound    Kind = "escrow_key_not_found"   // quoted file, person: the caller's file is unchecked
	EscrowKeyStolen      Kind = "escrow_key_stolen"      // a person's escrow key may have been stolen
	EscrowMayBeOutdated  Kind = "escrow_may_be_outdated" // the file's cluster was rebuilt
	EscrowNotOpen        Kind = "escrow_not_open"        // no escrow ceremony is open
	EscrowNotPlanned     Kind = "escrow_not_planned"     // the caller's file is not of the plan's sharing
	EscrowNotSupplied    Kind = "escrow_not_supplied"    // ceremony: it needs the caller's escrow file
	EscrowOfDKEK         Kind = "escrow_of_dkek"         // KCV: the user must find the escrow files of one DKEK
	EscrowOfSharing      Kind = "escrow_of_sharing"      // sharing: a step needs the files of this sharing
	EscrowRecipientWrong Kind = "escrow_recipient_wrong" // a plan encrypts the caller's share to another key
	EscrowShareAwaited   Kind = "escrow_share_awaited"   // plan, ceremony: a step waits for other people's shares
	EscrowWithAuthor     Kind = "escrow_with_author"     // author: they have the caller's escrow file
	EscrowWritten        Kind = "escrow_written"         // person: a node has written their file
	EscrowsAmbiguous     Kind = "escrows_ambiguous"      // a directory has files of several clusters
	EscrowsMixed         Kind = "escrows_mixed"          // the files belong to different escrows
	ExportNotOpen        Kind = "export_not_open"        // no ceremony that exports the DKEK is open
	FileMayBeUnrecorded  Kind = "file_may_be_unrecorded" // SHA-256: the cluster may not have recorded a file
	FilesAwaited         Kind = "files_awaited"          // node, socket, arguments: people must enter files there
	FilesGaveWrongDKEK   Kind = "files_gave_wrong_dkek"  // the entered files did not yield the expected DKEK
	FilesNotAwaited      Kind = "files_not_awaited"      // no ceremony is waiting for files
	FilesOfOtherDKEK     Kind = "files_of_other_dkek"    // the files are not for the current DKEK
	NotAnEscrowFile      Kind = "not_an_escrow_file"     // a file has another format
	ReshareFromFiles     Kind = "reshare_from_files"     // a reshare uses files instead of the nodes' shares
	ShareFileExists      Kind = "share_file_exists"      // a share file would overwrite another file
	SharesOnlyInEscrow   Kind = "shares_only_in_escrow"  // the nodes lack shares that escrow files may have
)
