{{- /*
The Job that founds or recovers the cluster. It writes one member into one volume, and the other pods join that member.

Nothing repeats this Job:
- The pods themselves only join.
- The Job is a hook, so it is not part of the manifest that `helm rollback` applies.
- The ConfigMap RELEASE-bootstrap records the Job. It is a hook too, so it survives a rollback and `helm uninstall`.
- A request for a recovery expires, because the record can be lost with the namespace.
- `helm template` cannot read the record, so it renders no Job.
*/}}
{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- $domain := printf "%s-members.%s.svc" $name $namespace }}
{{- $archive := .Values.archive }}
{{- $record := lookup "v1" "ConfigMap" $namespace (print $name "-bootstrap") }}
{{- $hasPods := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $claimList := lookup "v1" "PersistentVolumeClaim" $namespace "" }}
{{- $isConnected := not (empty $claimList) }}

{{- /* The phase of each pod's claim. */}}
{{- $claims := dict }}
{{- range $claimList.items }}
  {{- if regexMatch (printf "^data-%s-[0-6]$" $name) .metadata.name }}
    {{- $_ := set $claims (trimPrefix "data-" .metadata.name) .status.phase }}
  {{- end }}
{{- end }}

{{- /* Only the newest request counts, once, and for 10 minutes. */}}
{{- $time := keys (.Values.recover | default dict) | sortAlpha | last | default "0" }}
{{- $age := sub (now | unixEpoch) $time }}
{{- $request := dict }}
{{- if lt $age -60 }}
  {{- fail (printf "recover.%s is in the future; use the output of `date +%%s`" $time) }}
{{- else if and (lt $age 600) (gt $time (dig "data" "recovery" "0" $record)) }}
  {{- $request = get .Values.recover $time }}
{{- end }}

{{- $member := $request.member | default (print $name "-0") }}
{{- /* The first claim alone can remain from a failed installation. `--init` refuses if it has data. */}}
{{- $isNew := not (or $record $hasPods (omit $claims $member) .Values.recover) }}

{{- if and $isConnected (not (or $isNew $request $hasPods $claims)) }}
  {{- fail (printf "%s had a cluster, but its volumes are gone. Restore it: see docs/guides/helm.md. For an empty cluster, delete the ConfigMap %[1]s-bootstrap and the value `recover`" $name) }}
{{- end }}

{{- if and $isConnected (or $isNew $request) }}
{{- if and $request.archive (not $archive.url) }}
  {{- fail "cannot restore: set archive.url" }}
{{- end }}
{{- if and $request.member (or (ne (get $claims $member) "Bound") (ge (trunc -1 $member | int) (int .Values.replicas))) }}
  {{- fail (printf "cannot recover from %s: name a pod of this release that has its volume" $member) }}
{{- end }}

{{- $readsArchive := or $request.archive (and $isNew $archive.url) }}

{{- /* Each other pod with a volume must answer the Job that it has no data. */}}
{{- $others := list }}
{{- range $pod, $phase := omit $claims $member }}
  {{- if ne $phase "Pending" }}
    {{- $others = append $others (print $pod "." $domain) }}
  {{- end }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-bootstrap
  namespace: {{ $namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    # A recovery is recorded before its Job, so a refused one cannot succeed later. A failed founding can be repeated.
    helm.sh/hook-weight: {{ ternary 1 -1 $isNew | quote }}
data:
  recovery: {{ $time | quote }}
{{- if not (or $hasPods (hasKey $claims $member)) }}
---
# The StatefulSet finds this claim by its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $member }}
  namespace: {{ $namespace }}
  labels: {app: {{ $name }}}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    # This matches none of Helm's policies. The default one would delete an existing claim.
    helm.sh/hook-delete-policy: never
spec:
  {{- include "kv.claim" . | nindent 2 }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-bootstrap
  namespace: {{ $namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    # A remaining pod blocks the deletion of its claim. It stays only if it has an init container, whose log Helm omits.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded{{ if not $readsArchive }},hook-failed{{ end }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 600
  template:
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      {{- include "kv.podSecurity" . | nindent 6 }}
      {{- if $hasPods }}
      # Two pods can share the volume only on one node.
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {statefulset.kubernetes.io/pod-name: {{ $member }}}
      {{- end }}
      {{- if $readsArchive }}
      {{- with $archive.serviceAccount }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      initContainers:
        - name: read-archive
          image: {{ .Values.image | quote }}
          command:
            - /usr/local/bin/kv
            - archive
            {{- if $isNew }}
            # After the loss of the namespace, only the archive shows that there was a cluster.
            - status
            - {{ $archive.url | quote }}
            - --expect-empty
            {{- else }}
            - restore
            - {{ $archive.url | quote }}
            - /tmp/snapshot.db
            - --format=kv
            {{- if ne $request.archive "latest" }}
            - {{ print "--to=" $request.archive | quote }}
            {{- end }}
            {{- with $request.chain }}
            - {{ print "--chain=" . | quote }}
            {{- end }}
            {{- if $archive.key }}
            - --key-file=/etc/kv/archive/archive.key
            {{- end }}
            {{- end }}
          {{- if $archive.trust }}
          env:
            - {name: AWS_CA_BUNDLE, value: /etc/kv/trust/ca.crt}
          {{- end }}
          {{- with $archive.environment }}
          envFrom:
            - secretRef: {name: {{ . | quote }}}
          {{- end }}
          {{- include "kv.containerSecurity" . | nindent 10 }}
          resources:
            {{- toYaml $archive.resources | nindent 12 }}
          volumeMounts:
            {{- include "kv.archiveMounts" . | nindent 12 }}
      {{- end }}
      containers:
        - name: bootstrap
          image: {{ .Values.image | quote }}
          command:
            - /usr/local/bin/kv
            - server
            {{- if $isNew }}
            - --init
            {{- else if $request.member }}
            - --recover
            {{- else }}
            - --recover-from=/tmp/snapshot.db
            {{- end }}
            - --recover-strict
            - --name={{ $member }}
            - --data-dir=/var/lib/etcd/data
            - --initial-advertise-peer-urls=https://{{ $member }}.{{ $domain }}:2380
            - --join={{ prepend $others (print $member "." $domain) | join "," }}
            - --log-level=error
            {{- /* During an installation, the key may not exist yet. */}}
            {{- if $others }}
            - --cluster-key-file=/etc/kv/key/cluster.key
            {{- end }}
          {{- include "kv.containerSecurity" . | nindent 10 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: key, mountPath: /etc/kv/key, readOnly: true}
            {{- if $readsArchive }}
            - {name: scratch, mountPath: /tmp}
            {{- end }}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: data-{{ $member }}}}
        - {name: key, secret: {secretName: {{ include "kv.keySecret" . | quote }}, defaultMode: 288, optional: true}}
        {{- if $readsArchive }}
        {{- include "kv.archiveVolumes" . | nindent 8 }}
        {{- end }}
{{- end }}
