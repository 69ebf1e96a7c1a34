#compdef PROGRAM
# The program itself knows what may come next, and whether it is whole (-) or goes on (+).

_PROGRAM() {
    local choice line="${(j: :)words[1,CURRENT-1]} $QIPREFIX$IPREFIX$PREFIX"
    local -a whole part
    for choice in "${(@f)$(${words[1]/#\~/$HOME} __words zsh "$line" 2>/dev/null)}"; do
        case $choice in
            -*) whole+=("${choice#-}") ;;
            +*) part+=("${choice#+}") ;;
        esac
    done
    _describe -t words 'what may come next' whole -- part -S ''
}

if [ "$funcstack[1]" = "_PROGRAM" ]; then
    _PROGRAM "$@"
else
    compdef _PROGRAM PROGRAM
fi
