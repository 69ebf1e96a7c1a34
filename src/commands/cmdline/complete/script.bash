# The program itself knows what may come next.

_PROGRAM_words() {
    mapfile -t COMPREPLY < <("${1/#\~/$HOME}" __words bash "${COMP_LINE:0:COMP_POINT}" "$2" "$COMP_TYPE" 2>/dev/null)
}
complete -o nospace -F _PROGRAM_words PROGRAM
