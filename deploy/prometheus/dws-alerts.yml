# Alert rules for a dws cluster. Prometheus must scrape the gateways at /_dws/metrics, as the job "dws".
# Every gateway reports on the whole cluster, so `without (instance)` merges their series into one alert.
groups:
  - name: dws
    rules:
      - alert: DwsGatewayDown
        expr: up{job="dws"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The gateway {{ $labels.instance }} cannot be scraped"
          description: Check that the gateway is running and that the token used by Prometheus has not expired.

      - alert: DwsFrontEndDown
        expr: max without (instance, state) (dws_front_end_state{state=~"dead|unhealthy"}) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.front_end }} at {{ $labels.url }} on {{ $labels.machine }} is dead or cannot serve"
          description: Run dws doctor. If it is permanently gone, use dws host remove or dws node forget.

      - alert: DwsRequestsFailing
        expr: max without (instance, front_end) (dws_requests_failing) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The requests for {{ $labels.name }} fail"
          description: Run dws doctor, and dws logs --status 5xx.

      - alert: DwsS3Errors
        expr: >-
          sum without (operation, status) (rate(dws_s3_requests_total{status=~"5..",status!="501"}[5m]))
          / sum without (operation, status) (rate(dws_s3_requests_total[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the S3 requests at {{ $labels.instance }} end in a server error"
          description: Run dws doctor, and read that gateway's log.

      - alert: DwsNoLeader
        expr: dws_balancer_up == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The gateway {{ $labels.instance }} cannot reach a leading balancer"
          description: Requests to this gateway get 503. Run dws doctor on the gateway's host.

      - alert: DwsSharedLogTrouble
        expr: max without (instance) (dws_shared_log_trouble) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "etcd rejects writes, so no balancer can become the leader"
          description: Run dws doctor or dws host ls to find the failing members.

      - alert: DwsEtcdMemberDown
        expr: max without (instance, state) (dws_etcd_member_state{state=~"down|stuck"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The etcd member {{ $labels.member }} is down or stuck"
          description: Another failure may stop the cluster, so do not reboot any other host. Run dws doctor.

      - alert: DwsEtcdNearlyFull
        expr: max without (instance) (dws_etcd_size_bytes / dws_etcd_quota_bytes) > 0.8
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The etcd member {{ $labels.member }} uses {{ $value | humanizePercentage }} of its quota"
          description: The cluster stops when etcd is full. Run dws doctor for the remedy.

      - alert: DwsBalancerAway
        expr: max without (instance, state) (dws_balancer_state{state="away"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The balancer {{ $labels.balancer }} is unreachable"
          description: Restart the balancer. If it is permanently gone, use dws host remove or dws node forget.

      - alert: DwsServerNotAlive
        expr: max without (instance, state) (dws_server_state{state=~"alive|draining"}) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The web server {{ $labels.server }} is down or not ready"
          description: Run dws doctor for details on the server's state.

      - alert: DwsPagesWithoutCopy
        expr: max without (instance, copies) (dws_pages_by_copies{copies="0"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} files have no live copy and cannot be read"
          description: Run dws doctor and restart the web servers that it lists.

      - alert: DwsPagesWithOneCopy
        expr: >-
          max without (instance, copies) (dws_pages_by_copies{copies="1"}) > 0
          and max without (instance) (dws_copies_wanted) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} files have a single copy"
          description: Do not stop any web server. Run dws doctor to see what is blocking the repair.

      - alert: DwsDiskLow
        expr: >-
          min without (instance) (dws_server_free_bytes / (dws_server_free_bytes + dws_server_stored_bytes)) < 0.1
          and max without (instance, state) (dws_server_state{state="alive"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The web server {{ $labels.server }} has {{ $value | humanizePercentage }} of its storage space left"
          description: Run dws doctor. Purge history, free up disk space, raise the quota, or add a web server.

      - alert: DwsDiskFullWithinAWeek
        expr: >-
          min without (instance) (dws_server_full_in_seconds) < 7 * 86400
          and max without (instance, state) (dws_server_state{state="alive"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The web server {{ $labels.server }} will be full in {{ $value | humanizeDuration }}"
          description: Run dws doctor. Find out what is growing, or add a disk or a host.

      - alert: DwsInodesLow
        expr: >-
          min without (instance) (dws_server_free_inodes / dws_server_inodes) < 0.1
          and max without (instance, state) (dws_server_state{state="alive"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.server }} has {{ $value | humanizePercentage }} of its inodes left"
          description: Without inodes the server accepts no uploads. Delete small local files on that disk, or add a disk.

      - alert: DwsUploadsRefused
        expr: max without (instance) (dws_refused_upload_bytes) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "An upload of {{ $value | humanize1024 }}B was refused for lack of space"
          description: Run dws doctor. Purge history, free up disk space, or add a disk or a host.

      - alert: DwsHistoryFillsDisks
        expr: >-
          max without (instance) (dws_kept_bytes * dws_copies_wanted > sum without (server) (dws_server_free_bytes))
          / max without (instance) (dws_copies_wanted)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "History keeps {{ $value | humanize1024 }}B, and its copies take more space than is left"
          description: Run dws bucket ls to find the largest history, and dws history /BUCKET/ --purge to delete it.

      - alert: DwsBucketNearlyFull
        expr: max without (instance) (dws_bucket_size_bytes / dws_bucket_quota_bytes) >= 0.9
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The bucket {{ $labels.bucket }} uses {{ $value | humanizePercentage }} of its quota"
          description: Its history counts too. Run dws doctor for the size of the history and the remedy.

      - alert: DwsCertificateEndsSoon
        expr: min without (instance) (dws_certificate_end_timestamp_seconds) - time() < 21 * 86400 > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }}"
          description: Renew the certificate. New files are loaded without a restart.

      - alert: DwsCertificateExpired
        expr: min without (instance) (dws_certificate_end_timestamp_seconds) <= time()
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The certificate of {{ $labels.node }} has expired"
          description: Browsers reject the certificate. Renew it; new files are loaded without a restart.

      - alert: DwsHostCertificateFailed
        expr: max without (instance) (dws_host_certificate_state{state="failed"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.host }} has no certificate ({{ $labels.cause }})"
          description: Run dws cert ls for the authority's reason. Often the name does not point at a gateway.

      - alert: DwsHostCertificateExpiring
        expr: max without (instance) (dws_host_certificate_state{state="expiring"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.host }} is overdue for renewal ({{ $labels.cause }})"
          description: The current certificate still works. Run dws cert ls for the reason and the expiry time.

      - alert: DwsHostCertificateExpired
        expr: max without (instance) (dws_host_certificate_state{state="expired"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The certificate of {{ $labels.host }} has expired ({{ $labels.cause }})"
          description: Browsers reject the certificate. Run dws cert ls for the reason.

      - alert: DwsClockOff
        expr: abs(dws_clock_offset_seconds) > 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The clocks of {{ $labels.node }} and {{ $labels.instance }} differ by {{ $value | humanizeDuration }}"
          description: Synchronize the clocks with NTP. A host with a wrong clock may reject valid tokens and keys.

      - alert: DwsPairCut
        expr: max without (instance) (dws_pair_silence_seconds) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.server }} cannot reach {{ $labels.other }}"
          description: The balancer reaches both servers. Check the firewalls between them.

      - alert: DwsBackupFailed
        expr: >-
          max without (instance, state) (dws_backup_state{state="failed"}) == 1
          and max without (instance) (dws_backup_scheduled) == 1
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: The last scheduled backup failed
          description: Run dws doctor for the cause. After you have removed it, run dws backup-schedule run.

      - alert: DwsBackupOverdue
        expr: max without (instance, state) (dws_backup_state{state="overdue"}) == 1
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: A scheduled backup has not started, or has not ended, in time
          description: Run dws doctor, and read the log of the leading balancer, which starts the backups.

      - alert: DwsManualBackupStale
        expr: >-
          max without (instance, state) (dws_backup_state{state=~"failed|old"}) == 1
          and max without (instance) (dws_backup_scheduled) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The cluster has no backup schedule, and its last backup failed or is over 8 days old
          description: Run dws doctor. Check the job that runs dws backup, or use dws backup-schedule instead.
