; The installer for Windows. It unpacks colla and its own Python into a temporary directory, where
; colla.host.windows_installer does the rest. tools/bundle_windows.py defines PROGRAM and OUTPUT.
Target amd64-unicode
Name colla
OutFile "${OUTPUT}"
RequestExecutionLevel user
SilentInstall silent
SetCompressor zlib
SetDateSave off

Section
  GetFullPathName $1 .
  InitPluginsDir
  SetOutPath "$PLUGINSDIR\program"
  File /r "${PROGRAM}/*"
  StrCpy $0 1
  IfErrors +3
  SetOutPath $1
  ExecWait '"$PLUGINSDIR\program\python.exe" -B -X utf8 -m colla.host.windows_installer "$EXEPATH" $CMDLINE' $0
  ; The temporary directory is deleted at exit, unless it is the working directory.
  SetOutPath $TEMP
  SetErrorLevel $0
SectionEnd
