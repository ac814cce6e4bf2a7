# Alert rules for a dws cluster whose gateways Prometheus scrapes at /_dws/metrics, as the job "dws".
# Each gateway tells of the whole cluster: `without (instance)` makes one alert of what they all say.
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
          description: See whether it runs, and whether the token that Prometheus sends has expired.

      - alert: DwsNoLeader
        expr: dws_balancer_up == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The gateway {{ $labels.instance }} reaches no balancer that leads"
          description: Its visitors get 503. Run dws doctor on its host.

      - alert: DwsSharedLogTrouble
        expr: max without (instance) (dws_shared_log_trouble) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "etcd takes nothing, so no balancer can lead"
          description: etcdctl endpoint health --cluster shows which member is at fault.

      - alert: DwsBalancerAway
        expr: max without (instance, state) (dws_balancer_state{state="away"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The balancer {{ $labels.balancer }} is away"
          description: Start it again; if it is gone for good, use dws node forget.

      - alert: DwsServerNotAlive
        expr: max without (instance, state) (dws_server_state{state=~"alive|draining"}) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The web server {{ $labels.server }} is not alive"
          description: dws doctor says what is known of it.

      - alert: DwsPagesWithoutCopy
        expr: max without (instance, copies) (dws_pages_by_copies{copies="0"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} pages cannot be read"
          description: Bring back the web servers that dws doctor names.

      - alert: DwsPagesWithOneCopy
        expr: >-
          max without (instance, copies) (dws_pages_by_copies{copies="1"}) > 0
          and max without (instance) (dws_copies_wanted) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} pages have a single copy"
          description: Stop no web server now. dws doctor says what repair waits for.

      - alert: DwsDiskLow
        expr: >-
          min without (instance) (dws_server_free_bytes / (dws_server_free_bytes + dws_server_stored_bytes)) < 0.1
          and max without (instance, state) (dws_server_state{state="alive"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The web server {{ $labels.server }} has {{ $value | humanizePercentage }} of its room left"
          description: Free its disk, raise its quota, or add a web server and run dws rebalance.

      - alert: DwsCertificateEndsSoon
        expr: min without (instance) (dws_certificate_end_timestamp_seconds) - time() < 21 * 86400 > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.node }} ends in {{ $value | humanizeDuration }}"
          description: Renew it; new files are taken without a restart.

      - alert: DwsCertificateExpired
        expr: min without (instance) (dws_certificate_end_timestamp_seconds) <= time()
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The certificate of {{ $labels.node }} has expired"
          description: Browsers refuse it. Renew it; new files are taken without a restart.

      - alert: DwsClockOff
        expr: abs(dws_clock_offset_seconds) > 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The clocks of {{ $labels.node }} and {{ $labels.instance }} differ by {{ $value | humanizeDuration }}"
          description: Set them by NTP. A host with a wrong clock may refuse valid tokens and keys.

      - alert: DwsPairCut
        expr: max without (instance) (dws_pair_silence_seconds) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.server }} gets no answer from {{ $labels.other }}"
          description: The balancer reaches both. See the firewalls between the two.
